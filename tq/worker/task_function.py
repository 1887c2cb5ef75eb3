"""Alias of `tq.app.task_function`, kept for programs written against 0.1.0."""

from tq.app.task_function import *  # noqa: F403
