"""Gives a signal to the task that holds a unique key, which the sender finds or starts.

A task that has closed or ended refuses the signal. The sender then waits for it to end and tries again, so an
accepted signal always belongs to a task that can still receive it.
"""

import time
from collections.abc import Awaitable, Callable
from typing import Any

from tq.app.sending.connection import AppConnection
from tq.app.sending.handle import Handle
from tq.clock import sleep_interruptibly
from tq.errors import InvalidStatus, PermissionDenied, TaskNotFound
from tq.messages import Signal
from tq.messages.answers import message_id
from tq.model import ids
from tq.model.parsing import Duration, duration_s
from tq.protocol.validate import check_request

WAIT_SECONDS_MIN, WAIT_SECONDS_MAX = 0.02, 1.0
"""The shortest and longest wait for a closed task to end, since it may continue as new instead."""
QUICK_STARTS_MAX = 3
"""After this many tasks have ended before the signal came, the sender pauses before it starts another."""


class StartOrSignal:
    """Signals the task that holds a unique key, and starts another while each one refuses the signal.

    Raises BadRequest before any task is started.
    """

    def __init__(self, name: str, key: str | None, timeout: Duration | None) -> None:
        no_id = bytes(ids.ID_BYTES)
        check_request(Signal(no_id, name, no_id if key is None else message_id(no_id, key)))
        self._timeout_s = None if timeout is None else duration_s(timeout, "timeout")
        self._began_s = time.monotonic()
        self._wait_s = WAIT_SECONDS_MIN / 2
        self._ended_ids: list[str] = []

    def run[H: Handle[Any], T](
        self, connection: AppConnection, start: Callable[[], H], send: Callable[[H, float | None], T]
    ) -> T:
        """Start the task or find it, and send it the signal, until a task accepts that.

        send: takes the task and the seconds that are left.
        """
        while True:
            handle = start()
            try:
                return send(handle, self._left_s())
            except (InvalidStatus, TaskNotFound) as refusal:
                self._on_refused(handle.id, refusal)
            try:
                connection.client.wait_for_tasks([handle.id], self._wait_s)
            except (TimeoutError, TaskNotFound, PermissionDenied) as error:
                sleep_interruptibly(self._pause_s(handle.id, error))
            else:
                sleep_interruptibly(self._pause_s(handle.id, None))

    async def arun[H: Handle[Any], T](
        self,
        connection: AppConnection,
        start: Callable[[], Awaitable[H]],
        send: Callable[[H, float | None], Awaitable[T]],
    ) -> T:
        import asyncio  # deferred: programs that only send do not import it

        while True:
            handle = await start()
            try:
                return await send(handle, self._left_s())
            except (InvalidStatus, TaskNotFound) as refusal:
                self._on_refused(handle.id, refusal)
            try:
                await connection.async_client.wait_for_tasks([handle.id], self._wait_s)
            except (TimeoutError, TaskNotFound, PermissionDenied) as error:
                await asyncio.sleep(self._pause_s(handle.id, error))
            else:
                await asyncio.sleep(self._pause_s(handle.id, None))

    def _left_s(self) -> float | None:
        return (
            None if self._timeout_s is None else max(0.0, self._began_s + self._timeout_s - time.monotonic())
        )

    def _on_refused(self, task_id: str, refusal: Exception) -> None:
        if task_id in self._ended_ids:
            raise InvalidStatus(f"{refusal}, and its unique_ttl keeps another task from starting") from None
        if (left_s := self._left_s()) == 0:
            raise InvalidStatus(
                f"{refusal}, and no other task could start within {self._timeout_s:g} s; that one must end"
                f" first, and `tq-admin status {task_id}` shows what it waits for"
            ) from None
        self._wait_s = min(2 * self._wait_s, WAIT_SECONDS_MAX, left_s or WAIT_SECONDS_MAX)

    def _pause_s(self, task_id: str, error: Exception | None) -> float:
        """Note how the wait for a task has ended, and return how long to pause before the next try."""
        if isinstance(error, TimeoutError):
            return 0.0
        if isinstance(error, PermissionDenied):  # a key that may only submit cannot wait
            return self._wait_s
        self._ended_ids.append(task_id)
        return self._wait_s if len(self._ended_ids) > QUICK_STARTS_MAX else 0.0
