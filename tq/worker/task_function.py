"""Alias of `tq.app.task_function`, kept for programs written against 0.1.0."""

from tq.app.task_function import Prepared, Sender, TaskFunction

__all__ = ["Prepared", "Sender", "TaskFunction"]
