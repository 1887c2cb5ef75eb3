"""For an integration whose code runs inside a task."""

from tq.app.context import TaskContext, running_task
from tq.app.control import Misconfigured, is_final, mark_final, mark_unserializable, marked_outcome
from tq.app.middleware import AsyncCall, SyncCall
from tq.app.outcomes import is_snooze
from tq.app.session_writes import LEFT_OVER, has_writes, noting_writers

__all__ = [
    "AsyncCall",
    "LEFT_OVER",
    "Misconfigured",
    "SyncCall",
    "TaskContext",
    "has_writes",
    "is_final",
    "is_snooze",
    "mark_final",
    "mark_unserializable",
    "marked_outcome",
    "noting_writers",
    "running_task",
]
