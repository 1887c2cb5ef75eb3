"""The running task, as handles and durable steps see it. `TaskContext` is built on them."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Protocol

from tq.clock import Clock
from tq.messages import Delivery
from tq.telemetry.task_logger import TaskLogger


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

    def extend(self, duration: float) -> None: ...

    def mark_in_step(self, is_in_step: bool) -> None: ...

    @property
    def has_progressed(self) -> bool: ...

    def mark_progress(self) -> None: ...

    def check_cancelled(self) -> None: ...

    def mark_stopped(self, reason: str) -> None: ...


RUNNING: ContextVar[RunningTask] = ContextVar("tq_current_task")
"""Set by the executors around each handler call."""
