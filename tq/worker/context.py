"""Alias of `tq.app.context`, kept for programs written against 0.1.0."""

from tq.app.context import CURRENT, WAITED_MS_MAX, Reporter, TaskContext, current

__all__ = ["CURRENT", "Reporter", "TaskContext", "WAITED_MS_MAX", "current"]
