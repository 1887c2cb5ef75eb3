"""Alias of `tq.app.app`, kept for programs written against 0.1.0."""

from tq.app.app import *  # noqa: F403
