"""Alias of `tq.app.middleware`, kept for programs written against 0.1.0."""

from tq.app.middleware import *  # noqa: F403
