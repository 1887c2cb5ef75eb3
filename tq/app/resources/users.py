"""An attempt as a user of resources: how it begins, pauses its time limit and ends."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from tq.app.resources.spec import ResourceSpec
from tq.app.resources.table import Attempt, State, Value
from tq.app.resources.values import TABLE, aclose_if_unused, close_if_unused
from tq.app.resources.waits import LOCK, PAUSE_S_MAX, poll_delays, time_limit_paused
from tq.app.running import RUNNING, RunningTask

REOPENING_WAIT_S_MAX = 10.0
"""How long an ended attempt keeps its slot while a reset resource reopens, so the next finds it usable."""

USER: ContextVar[ResourceUser | None] = ContextVar("tq_resource_user", default=None)
HAS_RESOURCES = threading.Event()
"""Whether this process has defined a resource. Until then, attempts are not tracked."""


class ResourceUser(Attempt):
    """An attempt that uses resources. `missed` has the resources that `get` could not wait for."""

    def __init__(self, task: RunningTask, outer: ResourceUser | None) -> None:
        super().__init__(threading.get_ident(), outer)
        self.task = task
        self.missed: list[ResourceSpec] = []
        self._paused_s = 0.0

    @property
    def is_halted(self) -> bool:
        return self.task.cancelled

    @contextmanager
    def paused(self, resource: ResourceSpec) -> Iterator[None]:
        clock = self.task.clock
        started_ms, paused_s = clock.monotonic_ms(), self._paused_s
        try:
            with time_limit_paused(self.task, resource, max(0.0, PAUSE_S_MAX - paused_s)):
                yield
        finally:
            self._paused_s = paused_s + (clock.monotonic_ms() - started_ms) / 1000

    def finish(self) -> None:
        """End the attempt's use of resources, and close the reset values of which it was the last user."""
        for value in self._end():
            with self.paused(value.resource):
                close_if_unused(value)

    async def afinish(self) -> None:
        """End an async attempt's use of resources.

        Also wait for a reset that `get` cannot wait for: a child's loop runs only during a task.
        """
        for value in self._end():
            with self.paused(value.resource):
                await aclose_if_unused(value)
            if value.state is State.CLOSED and value.loop is not None:
                self.missed.append(value.resource)
        if self.missed and not self.task.cancelled:
            with self.paused(self.missed[0]), suppress(TimeoutError):
                async with asyncio.timeout(REOPENING_WAIT_S_MAX):
                    await self._wait_for_resets()

    async def _wait_for_resets(self) -> None:
        loop = asyncio.get_running_loop()
        for delay_s in poll_delays():
            await asyncio.sleep(delay_s)
            values = [each for resource in self.missed for each in TABLE.values(resource)]
            if not any(
                each.is_reset or (each.loop is loop and each.state is State.OPENING) for each in values
            ):
                return

    def _end(self) -> list[Value]:
        with LOCK:
            return TABLE.end(self)


def begin_use(task: RunningTask) -> ResourceUser | None:
    """Begin to track the resources that an attempt uses.

    Call in an attempt's own context, before its handler. Finish the result after the handler.
    """
    if not HAS_RESOURCES.is_set():
        return None
    USER.set(user := ResourceUser(task, USER.get()))
    return user


def current_user() -> ResourceUser | None:
    """Return the attempt that this code belongs to, unless that has ended."""
    user = USER.get()
    return None if user is None or user.has_ended else user


@contextmanager
def current_attempt_paused(resource: ResourceSpec) -> Iterator[None]:
    user = USER.get()
    if user is None and (task := RUNNING.get(None)) is not None:
        user = ResourceUser(task, None)  # the handler has imported the first resource of this process
    if user is None or user.has_ended:
        yield
    else:
        with user.paused(resource):
            yield


def leave_attempt() -> None:
    """Detach a forked process, which must neither use its parent's values nor extend its lease."""
    if (task := RUNNING.get(None)) is not None:
        USER.set(user := ResourceUser(task, None))
        user.has_ended = True
