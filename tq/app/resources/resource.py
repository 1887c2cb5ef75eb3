"""`Resource`, which tasks use, and `AppResources`, which opens and closes the resources of an App."""

from __future__ import annotations

import asyncio
import atexit
import inspect
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from contextvars import copy_context
from typing import Any, Generic, TypeVar, cast
from weakref import WeakSet

from tq.app.control import Snooze
from tq.app.resources.users import (
    HAS_RESOURCES,
    ResourceUser,
    current_attempt_paused,
    current_user,
    leave_attempt,
)
from tq.app.resources.values import (
    OPENING,
    UNATTRIBUTED,
    AsyncValue,
    Holder,
    NotOpen,
    SyncValue,
    Value,
    log_failed_opening,
    openings_behind,
)
from tq.app.resources.waits import LOCK, poll_delays, thread_blocked
from tq.app.values.classes import signature_of, underlying
from tq.errors import BadRequest
from tq.telemetry.logs import get_logger

log = get_logger("worker")

T = TypeVar("T")
Fake = TypeVar("Fake")

_EXAMPLE = """
    @app.resource
    def db() -> Iterator[Connection]:
        with connect(URL) as connection:
            yield connection"""


class Resource(Generic[T]):
    """A value that tasks share, as returned by `@app.resource`."""

    def __init__(self, function: Callable[[], object], owner: AppResources) -> None:
        inner = underlying(function)
        self._name = f"{getattr(inner, '__module__', '')}.{getattr(inner, '__qualname__', inner)}"
        self._is_async = inspect.isasyncgenfunction(inner)
        if not self._is_async and not inspect.isgeneratorfunction(inner):
            raise BadRequest(f"resource {self._name} must yield its value, as in:{_EXAMPLE}")
        try:
            signature_of(function).bind()
        except TypeError:
            raise BadRequest(f"resource {self._name} must take no arguments, as in:{_EXAMPLE}") from None
        self.__doc__ = inner.__doc__
        self._function = function
        self._owner = owner
        self._overrides: list[Any] = []
        self._values: list[Value] = []
        """Those that have not closed. Apart from reset ones, there is one, or one for each event loop."""
        self._failure: BaseException | None = None

    def get(self) -> T:
        """Return the value. A sync resource is opened on first use, and by one thread only.

        Up to 30 minutes of waiting for an opening do not count toward the task's timeout. If opening fails,
        this raises its exception and the next call tries again. Raises RuntimeError for an async resource
        unless it is open, as it is in a worker, and this runs on its event loop.
        """
        if overrides := self._overrides[-1:]:
            return cast("T", overrides[0])
        if self._is_async:
            return self._get_async()
        if not (found := self._take(None)):
            with self._waiting(), thread_blocked(self, runs_generator=False):
                delays = poll_delays()
                while not (found := self._take(None)):
                    value = SyncValue(self)
                    try:
                        current = self._claim(value)
                        self._check_can_block()
                        if current is value:
                            value.open()
                        else:
                            current.after_opening.wait(next(delays))
                    finally:
                        value.discard_if_failed()
        return found[0]

    async def aget(self) -> T:
        """`get` for async code. It also opens an async resource, and opens a sync one in another thread."""
        if overrides := self._overrides[-1:]:
            return cast("T", overrides[0])
        loop = self._own_loop() if self._is_async else None
        if not (found := self._take(loop)):
            with self._waiting():
                delays = poll_delays()
                while not (found := self._take(loop)):
                    if loop is not None:
                        await self._open_on(loop)
                    elif self._claim(value := SyncValue(self)) is value:
                        await _open_in_thread(value)
                    else:
                        await asyncio.sleep(next(delays))
        return found[0]

    def reset(self) -> None:
        """Close a broken value once the tasks that have got it have ended, and only then open a new one.

        It returns at once. The resources that use this one are reset too. In a task, it applies to the value
        that the task got, so tasks that fail together cause one reset. That task's next `get` returns the new
        value; in async code, use `aget` for that. During an override, this does nothing.
        """
        if self._overrides:
            return
        with LOCK:
            holder = _current_holder()
            user = holder if isinstance(holder, ResourceUser) else None
            if holder is not None and self in holder.held:
                values = [holder.held[self]]
            elif user is not None and self in user.asked:
                values = []
            else:
                values = [each for each in self._values if each.is_open and not each.is_reset]
            is_first = not all(each.is_reset for each in values)
            for value in values:
                if user is not None and value.thread in (None, user.thread):
                    user.give_up(value)
                elif holder is not None:
                    holder.release(value)
                if not value.is_reset:
                    value.mark_reset()
            if user is not None:
                user.asked.add(self)
                user.has_reset = True
        if is_first:
            log.warning("resource_reset", f"resource {self._name} was reset; it closes once it is unused")
        if user is None:
            for value in values:
                value.close_if_unused()

    @contextmanager
    def override(self, fake: Fake) -> Iterator[Fake]:
        """Within the block, give `fake` to every thread and event loop of this process, and open nothing."""
        self._overrides.append(fake)
        try:
            yield fake
        finally:
            # By identity, because blocks in different threads may end in any order.
            del self._overrides[max(n for n, each in enumerate(self._overrides) if each is fake)]

    def __repr__(self) -> str:
        return f"<resource {self._name}>"

    def _current(self, loop: asyncio.AbstractEventLoop | None) -> Value | None:
        return next((each for each in self._values if each.loop is loop and not each.is_reset), None)

    def _take(self, loop: asyncio.AbstractEventLoop | None) -> tuple[T] | None:
        """Return the value that the caller holds, or else let it hold the open one."""
        with LOCK:
            holder = _current_holder()
            if isinstance(holder, ResourceUser):
                holder.ask(self)
            value = None if holder is None else holder.held.get(self)
            if value is None or not value.is_open or value.loop is not loop:
                if (value := self._current(loop)) is None or not value.is_open:
                    return None
                if holder is not None:
                    holder.hold(value)
            return (cast("T", value.value),)

    def _claim(self, value: SyncValue) -> Value:
        """Return the current value. If there was none, that is this one, which the caller must open."""
        with LOCK:
            if (current := self._current(None)) is None:
                value.register()
            return current or value

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        holder = _current_holder()
        awaited = (holder or UNATTRIBUTED).awaited
        try:
            with LOCK:
                awaited.append(self)
                if cycle := next((path for path in openings_behind(self) if path[-1] is holder), None):
                    names = " -> ".join(each.resource._name for each in (*cycle, cycle[0]))
                    raise RuntimeError(f"resources need each other to open: {names}")
            if isinstance(holder, Value):  # the attempts wait for that one
                yield
            else:
                with current_attempt_paused(self):
                    yield
        finally:
            awaited.remove(self)

    def _check_can_block(self) -> None:
        """Blocking an event loop would keep the holders of a reset value on that loop from ever finishing."""
        if (user := current_user()) is None or not _is_on_event_loop():
            return
        with LOCK:
            old = [value for path in openings_behind(self) for value in path[-1].replaced]
            holders = [(each, value) for value in old for each in value.holders]
        for each, value in holders:
            is_outer = isinstance(each, ResourceUser) and each.inner > 0
            if each.thread == user.thread and each is not user and not is_outer:
                raise value.resource._postpone(user)

    def _postpone(self, user: ResourceUser) -> Exception:
        """A task that has reset something must use a retry, or it could run again without end."""
        text = f"resource {self._name} is being reset, and `get` cannot wait for that in an async task"
        if user.has_reset:
            return RuntimeError(f"{text}; use `await resource.aget()`")
        user.missed.append(self)
        snooze = Snooze(0)
        snooze.add_note(text)
        return snooze

    def _get_async(self) -> T:
        loop = self._own_loop()
        if found := self._take(loop):
            return found[0]
        if loop not in self._owner.loops:
            raise NotOpen(self, "no worker has started on this event loop")
        if (failure := self._failure) is not None:
            self._value_on(loop)  # so that the task's retry finds it open
            raise RuntimeError(f"resource {self._name} could not be opened: {failure!r}") from failure
        if not any(each.loop is loop and (each.is_reset or each.is_replacement) for each in self._values[:]):
            raise NotOpen(self, "it opens after the start-up hooks, and closes at shutdown")
        if isinstance(user := _current_holder(), ResourceUser):
            raise self._postpone(user)
        raise NotOpen(self, "it is being reset")

    async def _open_on(self, loop: asyncio.AbstractEventLoop) -> None:
        value = self._value_on(loop)
        if value.has_tried:  # it is closing
            await value.aclose()
        await value.tried.wait()
        if value.failure is not None:
            raise value.failure

    def _own_loop(self) -> asyncio.AbstractEventLoop:
        """Return the running loop, if it may use this resource."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError(
                f"the async resource {self._name} belongs to an event loop, and none is running here;"
                " use it in an `async def` task, or define the resource with a plain `def`"
            ) from None
        if loop in self._owner.loops:
            return loop
        used = [each.loop for each in self._values[:] if each.loop is not None]
        if loop not in used and any(not other.is_closed() for other in (*used, *self._owner.loops)):
            raise RuntimeError(
                f"the async resource {self._name} belongs to another event loop; use it in an `async def`"
                " task of kind 'async' or 'process', or define the resource with a plain `def`"
            )
        return loop

    def _value_on(self, loop: asyncio.AbstractEventLoop) -> AsyncValue:
        with LOCK:
            return cast("AsyncValue", self._current(loop) or AsyncValue(self, loop))


def _current_holder() -> Holder | None:
    value = OPENING.get()
    return current_user() if value is None or value.has_tried else value


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def _open_in_thread(value: SyncValue) -> None:
    """Not in the loop's pool: other tasks need its few threads, and the process could not exit before it."""
    ended: Future[BaseException | None] = Future()
    ended.set_running_or_notify_cancel()  # cancelling the caller leaves it running

    def run() -> None:
        failure = None
        try:
            value.open()
        except BaseException as error:  # noqa: BLE001  raised in the caller
            failure = error
        value.discard_if_failed()
        ended.set_result(failure)

    try:
        threading.Thread(target=copy_context().run, args=(run,), name="tq-resource", daemon=True).start()
    except RuntimeError:  # thread limit reached
        value.discard_if_failed()
        raise
    if (failure := await asyncio.wrap_future(ended)) is not None:
        raise failure


class AppResources:
    """An App's resources, and the order in which they were opened.

    loops: the event loops on which the App is running.
    """

    def __init__(self) -> None:
        self.loops: list[asyncio.AbstractEventLoop] = []
        self._resources: list[Resource[Any]] = []
        self._opened: list[Value] = []
        self._keepers: set[object] = set()
        _watch_process(self)

    def define(self, function: Callable[[], object]) -> Resource[Any]:
        resource: Resource[Any] = Resource(function, self)
        self._resources.append(resource)
        HAS_RESOURCES.set()
        return resource

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """On exit, close what this loop opened meanwhile, and the sync resources unless they are kept."""
        loop = asyncio.get_running_loop()
        earlier = self._values()
        self.loops.append(loop)

        def is_due(each: Value) -> bool:
            if each.loop is not None:
                return each.loop is loop and each not in earlier
            return not self._keepers

        try:
            yield
        finally:
            try:
                while due := list(filter(is_due, self._values())):
                    await due[-1].aclose()
            finally:
                self.loops.remove(loop)

    async def open_async(self) -> None:
        """Open the async resources in order of definition. A failure affects only the tasks that need it."""
        for resource in self._resources:
            if resource._is_async:
                try:
                    await resource.aget()
                except Exception as error:  # noqa: BLE001  the application's generator may raise anything
                    log_failed_opening(resource, error)

    def keep(self, keeper: object) -> None:
        """Keep the sync resources open until `release`, however often the App starts and stops."""
        self._keepers.add(keeper)

    def release(self, keeper: object) -> None:
        self._keepers.discard(keeper)

    def close_sync(self) -> None:
        for each in self._opened[::-1]:
            if isinstance(each, SyncValue):
                each.close()

    def record(self, opened: Value) -> None:
        self._opened.append(opened)
        _IN_USE.add(self)

    def forget(self, opened: Value) -> bool:
        """Return whether it was recorded as open."""
        try:
            self._opened.remove(opened)
        except ValueError:
            return False
        if not self._opened:
            _IN_USE.discard(self)
        return True

    def opened_after(self, value: AsyncValue) -> list[AsyncValue]:
        newer = self._opened[self._opened.index(value) + 1 :]
        return [each for each in newer if isinstance(each, AsyncValue) and each.loop is value.loop]

    def _values(self) -> list[Value]:
        """List the open values in order of opening, and then the async ones that are still opening."""
        with LOCK:
            values = [each for resource in self._resources for each in resource._values]
            return self._opened + [each for each in values if each.loop is not None and not each.has_tried]

    def disown(self) -> None:
        """Start afresh in a forked child. What is open belongs to the parent."""
        if self._opened:
            import ctypes  # deferred: few programs fork with open resources

            # Even finalizing a generator at exit would run its cleanup, on the parent's connections.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._opened))
        self._opened, self.loops, self._keepers = [], [], set()
        for resource in self._resources:
            resource._values, resource._failure = [], None


_ALL: WeakSet[AppResources] = WeakSet()
_IN_USE: set[AppResources] = set()
"""Those that have something to close at exit."""
_HAS_PROCESS_HOOKS = threading.Event()


def _watch_process(resources: AppResources) -> None:
    _ALL.add(resources)
    if not _HAS_PROCESS_HOOKS.is_set():
        _HAS_PROCESS_HOOKS.set()
        atexit.register(_close_at_exit)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(
                before=LOCK.acquire, after_in_parent=LOCK.release, after_in_child=_disown_after_fork
            )


def _close_at_exit() -> None:
    for resources in list(_IN_USE):
        resources.close_sync()


def _disown_after_fork() -> None:
    LOCK.release()
    leave_attempt()
    _IN_USE.clear()
    for resources in _ALL:
        resources.disown()
