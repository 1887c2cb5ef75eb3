"""Alias of `tq.app.context`, kept for programs written against 0.1.0."""

from tq.app.context import *  # noqa: F403
