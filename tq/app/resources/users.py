"""An attempt as a user of resources: what it holds and what it has reset. See `values`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from tq.app.resources import waits
from tq.app.resources.values import Holder, Value
from tq.app.resources.waits import LOCK, poll_delays, time_limit_paused
from tq.app.running import RUNNING, RunningTask

if TYPE_CHECKING:
    from tq.app.resources.resource import Resource

REOPENING_WAIT_S_MAX = 10.0
"""How long an attempt that has ended keeps its slot, so that the next finds a reset resource usable."""

USER: ContextVar[ResourceUser | None] = ContextVar("tq_resource_user", default=None)
HAS_RESOURCES = threading.Event()
"""Whether this process has defined a resource. Until then, attempts are not tracked."""


class ResourceUser(Holder):
    """asked: the resources that it has asked for or reset, even if it got no value.
    missed: those that `get` could not wait for.
    inner: the number of attempts that run inside this one, as they do under `tq_app`.
    """

    __slots__ = (
        "_given_up",
        "_outer",
        "_paused_s",
        "asked",
        "has_ended",
        "has_reset",
        "inner",
        "missed",
        "task",
    )

    def __init__(self, task: RunningTask, outer: ResourceUser | None) -> None:
        super().__init__(threading.get_ident())
        self.task = task
        self.asked: set[Resource[Any]] = set()
        self.missed: list[Resource[Any]] = []
        self.has_ended = self.has_reset = False
        self.inner = 0
        self._given_up: list[Value] = []
        self._outer = outer
        self._paused_s = 0.0
        if outer is not None:
            outer.inner += 1

    def is_stuck(self) -> bool:
        return self.inner > 0 or self.task.cancelled or super().is_stuck()

    def give_up(self, value: Value) -> None:
        """It has reset this value. It may still be using it, so it holds on until it asks again."""
        self.hold(value)
        self._given_up.append(value)

    def ask(self, resource: Resource[Any]) -> None:
        """If it has given up its value of this resource, let go of all that keeps the replacement waiting."""
        self.asked.add(resource)
        if not self._given_up:
            return
        related = {each for value in self._given_up for each in (value, *value.holders, *value.held.values())}
        old = {each for each in self.held.values() if each.is_reset and each in related}
        if self.held.get(resource) in old:
            self._given_up.clear()
            used = {each for each in self.held.values() if each.resource in self.asked} - old
            kept = {each for value in used for each in (value, *value.held.values())} - old
            for each in set(self.held.values()) - kept:
                self.release(each)

    @contextmanager
    def paused(self, resource: Resource[Any]) -> Iterator[None]:
        clock = self.task.clock
        started_ms, paused_s = clock.monotonic_ms(), self._paused_s
        try:
            with time_limit_paused(self.task, resource, max(0.0, waits.PAUSE_S_MAX - paused_s)):
                yield
        finally:
            self._paused_s = paused_s + (clock.monotonic_ms() - started_ms) / 1000

    def finish(self) -> None:
        """End the attempt, and close the reset values of which it was the last user."""
        for value in self._release_all():
            with self.paused(value.resource):
                value.close_if_unused()

    async def afinish(self) -> None:
        """Also wait for a reset that `get` cannot wait for: a child's loop runs only during a task."""
        for value in self._release_all():
            with self.paused(value.resource):
                await value.aclose_if_unused()
            if value.is_closed and value.loop is not None:
                self.missed.append(value.resource)
        if self.missed and not self.task.cancelled:
            with self.paused(self.missed[0]), suppress(TimeoutError):
                async with asyncio.timeout(REOPENING_WAIT_S_MAX):
                    await self._wait_for_resets()

    async def _wait_for_resets(self) -> None:
        loop = asyncio.get_running_loop()
        for delay_s in poll_delays():
            await asyncio.sleep(delay_s)
            values = [each for resource in self.missed for each in list(resource._values)]
            if not any(each.is_reset or (each.loop is loop and not each.has_tried) for each in values):
                return

    def _release_all(self) -> list[Value]:
        """Return the values that have been reset, dependents first."""
        with LOCK:
            self.has_ended = True
            if self._outer is not None:
                self._outer.inner -= 1
            if not self.held:
                return []
            values = list(self.held.values())
            for each in values:
                self.release(each)
        return [each for each in reversed(values) if each.is_reset]


def begin_use(task: RunningTask) -> ResourceUser | None:
    """Call in an attempt's own context, before its handler. Finish the result after the handler."""
    if not HAS_RESOURCES.is_set():
        return None
    USER.set(user := ResourceUser(task, USER.get()))
    return user


def current_user() -> ResourceUser | None:
    """Return the attempt that this code belongs to, unless that has ended."""
    user = USER.get()
    return None if user is None or user.has_ended else user


@contextmanager
def current_attempt_paused(resource: Resource[Any]) -> Iterator[None]:
    user = USER.get()
    if user is None and (task := RUNNING.get(None)) is not None:
        user = ResourceUser(task, None)  # the handler has imported the first resource of this process
    if user is None or user.has_ended:
        yield
    else:
        with user.paused(resource):
            yield


def leave_attempt() -> None:
    """For a forked process, which must neither use its parent's values nor extend its lease."""
    if (task := RUNNING.get(None)) is not None:
        USER.set(user := ResourceUser(task, None))
        user.has_ended = True
