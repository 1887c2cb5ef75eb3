"""Alias of `tq.app.handle`, kept for programs written against 0.1.0."""

from tq.app.handle import *  # noqa: F403
