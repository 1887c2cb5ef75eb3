"""Asking a worker where a running task is."""

from typing import NamedTuple

from tq.model.bounds import LongText, Uuid
from tq.model.task import ErrorText, LogText


class GetStack(NamedTuple):
    """Get a running task's stack from its worker. The task keeps running."""

    task_id: Uuid


class TaskStack(NamedTuple):
    """The place in its code at which a task is running.

    stack: formatted like a traceback, innermost call last, without the worker's frames or any values.
    """

    task_id: Uuid
    worker_id: str
    attempt: int
    stack: LongText


class StackWanted(NamedTuple):
    """Send `ReportStack` for this lease. Only sessions that registered with `reports_stacks` get it."""

    task_id: Uuid
    token: int


class ReportStack(NamedTuple):
    """Answer `StackWanted`. An empty stack means that the handler is not running.

    For an attempt that was aborted and cannot be settled yet, the stack and the logs are stored with it.
    """

    task_id: Uuid
    token: int
    stack: ErrorText = ""
    logs: LogText = ""
