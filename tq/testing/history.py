"""Alias of `tq.testing.finished_tasks`, kept for programs written against 0.3.0."""

from tq.testing.finished_tasks import *  # noqa: F403
