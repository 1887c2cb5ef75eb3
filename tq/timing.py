"""Alias of `tq.schedules.timing`, kept for programs written against 0.2.0."""

from tq.schedules.timing import *  # noqa: F403
