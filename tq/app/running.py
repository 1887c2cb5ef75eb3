"""The running task, as handles and durable steps see it. `TaskContext` is built on them."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Protocol, cast

from tq.client.allowance import ATTEMPT
from tq.clock import Clock
from tq.messages import Delivery, HoldWait
from tq.telemetry.task_logger import TaskLogger


class Warmth(Protocol):
    """Lets one run keep its slot through a wait. Thread-safe."""

    duration_ms: int
    is_waiting: bool
    """The run is in a warm wait, so its timeout has stopped."""

    def begin(self, hold: HoldWait) -> bool:
        """Begin a warm wait, or return False if the worker cannot spare the slot."""

    def end(self, *, has_outcome: bool) -> None:
        """End the warm wait, and start the timeout afresh."""

    def interrupt(self) -> None:
        """Make the broker end the hold, if there is one, because another branch has begun an operation."""


class RunningTask(Protocol):
    """The part of a `TaskContext` that does not depend on workflows."""

    @property
    def delivery(self) -> Delivery: ...

    @property
    def logger(self) -> TaskLogger: ...

    @property
    def clock(self) -> Clock: ...

    @property
    def deadline_ms(self) -> int: ...

    @property
    def remaining(self) -> float: ...

    @property
    def cancelled(self) -> bool: ...

    @property
    def is_draining(self) -> bool: ...

    @property
    def handler_id(self) -> int: ...

    @property
    def _warmth(self) -> Warmth | None: ...

    @property
    def restarts(self) -> int: ...

    @property
    def _has_read_token(self) -> bool: ...

    @property
    def idempotency_key(self) -> str: ...

    def _note_plain_send(self, action: str, remedy: str) -> None: ...

    def extend(self, duration: float) -> None: ...

    def mark_in_step(self, is_in_step: bool) -> None: ...

    @property
    def has_progressed(self) -> bool: ...

    def mark_progress(self) -> None: ...

    def check_cancelled(self) -> None: ...

    def mark_stopped(self, reason: str) -> None: ...


RUNNING = cast("ContextVar[RunningTask]", ATTEMPT)
"""Set by the executors around each handler call."""
