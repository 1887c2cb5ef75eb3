"""Alias of `tq.app.definition`, kept for programs written against 0.1.0."""

from tq.app.definition import *  # noqa: F403
