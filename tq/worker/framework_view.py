"""Implements `RunningWorker`, the view that a FrameworkApp has of its worker."""

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from tq.messages import Delivery
from tq.worker.attempt import RunningAttempt
from tq.worker.executors.child_process import ChildProcess
from tq.worker.executors.pipe import pack_app_message
from tq.worker.executors.processes import ProcessExecutor
from tq.worker.framework import HeldTask
from tq.worker.slots.consumer import Consumer


@dataclass(frozen=True)
class FrameworkView:
    """Implements `RunningWorker` for any thread.

    Reads copy the main loop's state in one step, and changes are handed to that loop.
    """

    queues: Sequence[str]
    _loop: asyncio.AbstractEventLoop
    _consumer: Consumer
    _pool: ProcessExecutor | None
    _stop_requested: asyncio.Event

    @property
    def prefetch_limit(self) -> int:
        return self._consumer.session.prefetch.limit

    @property
    def child_pids(self) -> Sequence[int]:
        return [child.pid for child in self._pool.ready_children()] if self._pool else []

    @property
    def is_stopping_now(self) -> bool:
        return self._stop_requested.is_set()

    def tasks(self) -> Sequence[HeldTask]:
        return [HeldTask(attempt.delivery, _pid_of(attempt)) for attempt in self._consumer.attempts()]

    def cancel(self, delivery: Delivery, reason: str) -> None:
        self._call_soon(lambda: self._consumer.cancel((delivery.task_id, delivery.token), reason))

    def send(self, message: bytes) -> None:
        frame, pool = pack_app_message(message), self._pool

        def write() -> None:
            for child in pool.ready_children() if pool else ():
                child.write(frame)

        self._call_soon(write)

    def _call_soon(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the worker has stopped
            self._loop.call_soon_threadsafe(function)


def _pid_of(attempt: RunningAttempt) -> int:
    runner = attempt.runner
    if isinstance(runner, ChildProcess):
        return runner.pid
    return 0 if runner is None else os.getpid()
