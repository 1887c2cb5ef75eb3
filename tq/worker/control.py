"""Alias of `tq.app.control`, kept for programs written against 0.1.0."""

from tq.app.control import *  # noqa: F403
