"""Names the running task in a send that a full broker has refused, which lets it exceed the limit a little.

`tq/broker/engine/limits/allowances.py` states the rules. A send that is not refused never comes here.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Protocol

from tq.errors import QueueFull
from tq.messages import Delivery, Request, Sender, Submit, SubmitWorkflow
from tq.telemetry.logs import get_logger

WARNING_DELAY_S = 3.0
"""How long a task's send is refused before a warning. Until then it is only slowed to the workers' pace."""


class Attempt(Protocol):
    """A running task."""

    @property
    def delivery(self) -> Delivery: ...

    def expect_snooze(self) -> None: ...


ATTEMPT: ContextVar[Attempt] = ContextVar("tq_current_task")
"""The running attempt. The executors set it around each handler call."""
FIND_SENDER: ContextVar[Callable[[], Sender | None]] = ContextVar("tq_find_sender")
"""Finds the sending task. Set around a send by an integration whose tasks run in another worker."""

_log = get_logger("worker")
_warned: set[str] = set()


def with_sender(request: Request) -> Request:
    """Return a send with the running task as its sender, and anything else unchanged."""
    if not isinstance(request, Submit | SubmitWorkflow) or request.sender is not None:
        return request
    if isinstance(request, SubmitWorkflow) and request.caller is not None:
        return request  # a call has an allowance of its own
    sender = _running_sender()
    return request if sender is None else request._replace(sender=sender)


def warn_if_from_task(request: Request, error: QueueFull) -> None:
    """Warn, once per process, that a running task's send was refused although it may exceed the limits."""
    event = "sends_refused"
    if isinstance(request, Submit | SubmitWorkflow) and request.sender is not None and event not in _warned:
        _warned.add(event)
        text = (
            "tasks cannot send because the broker is full. If the waiting tasks send further tasks too, more"
            f" workers will not help, and the limit must be raised. The broker says: {error.text}"
        )
        _log.warning(event, text)


def _running_sender() -> Sender | None:
    if (attempt := ATTEMPT.get(None)) is not None:
        return Sender(attempt.delivery.task_id, attempt.delivery.token)
    find = FIND_SENDER.get(None)
    return None if find is None else find()
