"""`Resource`, which tasks use, and `AppResources`, which opens and closes the resources of an App."""

import asyncio
import atexit
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, cast
from weakref import WeakSet

from tq import host
from tq.app.control import Snooze
from tq.app.resources.spec import ResourceSpec
from tq.app.resources.table import Holder, State, Value
from tq.app.resources.users import (
    HAS_RESOURCES,
    ResourceUser,
    current_attempt_paused,
    current_user,
    leave_attempt,
)
from tq.app.resources.values import (
    OPENING,
    TABLE,
    AsyncValue,
    NotOpen,
    SyncValue,
    close_if_unused,
    live,
    log_failed_opening,
)
from tq.app.resources.waits import LOCK, poll_delays, thread_blocked
from tq.app.values.annotations import underlying
from tq.model.parsing import Duration
from tq.telemetry.logs import get_logger

log = get_logger("worker")


class Resource[T]:
    """Gives tasks a shared value, such as a connection pool. `@app.resource` returns a Resource."""

    def __init__(
        self, function: Callable[[], object], owner: AppResources, open_timeout: Duration | None = None
    ) -> None:
        self.__doc__ = underlying(function).__doc__
        self._spec = ResourceSpec(function, owner, open_timeout)
        self._owner = owner
        self._overrides: list[Any] = []

    def get(self) -> T:
        """Return the value. A sync resource is opened on first use, and by one thread only.

        Time spent waiting for the resource to open, up to 30 minutes, does not count toward the task's
        timeout. If you set `open_timeout`, this raises TimeoutError after that long. If opening fails, this
        raises the exception, and the next call tries again.

        An async resource must already be open, as it is in a worker, and you must call this on its event
        loop. Otherwise this raises RuntimeError.
        """
        if overrides := self._overrides[-1:]:
            return cast("T", overrides[0])
        if self._spec.is_async:
            return self._get_async()
        if not (found := self._take(None)):
            with self._waiting(), thread_blocked(self._spec, runs_generator=False):
                delays = self._delays_until_timeout()
                while not (found := self._take(None)):
                    self._open_or_wait(delays)
        return found[0]

    async def aget(self) -> T:
        """`get` for async code. It also opens an async resource, and opens a sync one in another thread."""
        if overrides := self._overrides[-1:]:
            return cast("T", overrides[0])
        loop = self._own_loop() if self._spec.is_async else None
        if not (found := self._take(loop)):
            with self._waiting():
                async with self._timeout():
                    delays = poll_delays()
                    while not (found := self._take(loop)):
                        await (self._aopen_or_wait(delays) if loop is None else self._open_on(loop))
        return found[0]

    def reset(self) -> None:
        """Replace a broken value. tq closes it once the tasks that use it have ended, then opens a new one.

        The call returns at once, and also resets the resources that depend on this one. In a task, it resets
        only the value that the task got, so ten tasks that fail on one connection cause one reset. The task's
        next `get`, or `aget` in async code, returns the new value. During an `override`, this does nothing.
        """
        if self._overrides:
            return
        with LOCK:
            holder = _current_holder()
            values, newly_reset = TABLE.reset(self._spec, holder)
            for value in newly_reset:
                if isinstance(value, AsyncValue):
                    value.replace_soon()
        if newly_reset:
            name = self._spec.name
            log.warning("resource_reset", f"resource {name} was reset; it closes once it is unused")
        if not isinstance(holder, ResourceUser):
            for value in values:
                close_if_unused(value)

    @contextmanager
    def override[Fake](self, fake: Fake) -> Iterator[Fake]:
        """Within the block, give `fake` to every thread and event loop of this process, and open nothing."""
        self._overrides.append(fake)
        try:
            yield fake
        finally:
            # By identity, because blocks in different threads may end in any order.
            del self._overrides[max(n for n, each in enumerate(self._overrides) if each is fake)]

    def _open_values(self) -> list[object]:
        with LOCK:
            return [*self._overrides, *(live(each).yielded for each in TABLE.values(self._spec))]

    def __repr__(self) -> str:
        return f"<resource {self._spec.name}>"

    def _take(self, loop: asyncio.AbstractEventLoop | None) -> tuple[T] | None:
        """Return the caller's value if it is open. The tuple tells a value of None from no value."""
        with LOCK:
            value = TABLE.take(self._spec, loop, _current_holder())
            return None if value is None else (cast("T", live(value).yielded),)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        resource, holder = self._spec, _current_holder()
        awaited = (holder or TABLE.unattributed).awaited
        try:
            with LOCK:
                awaited.append(resource)
                if cycle := TABLE.cycle(resource, holder):
                    names = " -> ".join(each.resource.name for each in (*cycle, cycle[0]))
                    raise RuntimeError(f"resources need each other to open: {names}")
            if isinstance(holder, Value):  # the attempts wait for that one
                yield
            else:
                with current_attempt_paused(resource):
                    yield
        finally:
            awaited.remove(resource)

    def _delays_until_timeout(self) -> Iterator[float]:
        timeout_s, began_s = self._spec.open_timeout_s, time.monotonic()
        for delay_s in poll_delays():
            if timeout_s is not None and time.monotonic() - began_s >= timeout_s:
                raise self._spec.timeout_error()
            yield delay_s

    @asynccontextmanager
    async def _timeout(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._spec.open_timeout_s) as timeout:
                yield
        except TimeoutError:
            if timeout.expired():  # otherwise it is the generator's own error
                raise self._spec.timeout_error() from None
            raise

    # Sync resources

    def _open_or_wait(self, delays: Iterator[float]) -> None:
        value = SyncValue(self._spec)
        try:
            current = value.claim()
            self._check_can_block()
            if current is not value:
                current.after_opening.wait(next(delays))
            elif self._spec.open_timeout_s is None:
                value.open()
            else:  # this thread could not leave the generator at the timeout
                with thread_blocked(self._spec, runs_generator=True):  # no interrupt during the start
                    value.open_in_thread()
                while value.state is State.OPENING:
                    value.after_opening.wait(next(delays))
                if value.failure is not None:
                    raise value.failure
        finally:
            value.discard_if_failed()

    async def _aopen_or_wait(self, delays: Iterator[float]) -> None:
        value = SyncValue(self._spec)
        if value.claim() is value:
            await asyncio.wrap_future(value.open_in_thread())
            if value.failure is not None:
                raise value.failure
        else:
            await asyncio.sleep(next(delays))

    def _check_can_block(self) -> None:
        """Refuse a wait that would block an event loop.

        Blocking an event loop would keep the holders of a reset value on that loop from ever finishing.
        """
        if (user := current_user()) is None or not _is_on_event_loop():
            return
        if (value := TABLE.held_up_by_thread(self._spec, user)) is not None:
            raise _postpone(value.resource, user)

    # Async resources

    def _get_async(self) -> T:
        resource, loop = self._spec, self._own_loop()
        if found := self._take(loop):
            return found[0]
        if loop not in self._owner.loops:
            raise NotOpen(resource, self.aget, "no worker has started on this event loop")
        if (failure := resource.last_failure) is not None:
            AsyncValue.current(resource, loop)  # so that the task's retry finds it open
            raise RuntimeError(f"resource {resource.name} could not be opened: {failure!r}") from failure
        values = [each for each in TABLE.values(resource) if each.loop is loop]
        if not any(each.is_reset or each.is_replacement for each in values):
            is_opening = any(each.state is State.OPENING for each in values)
            if is_opening and resource.open_timeout_s and isinstance(_current_holder(), ResourceUser):
                raise resource.timeout_error()  # the worker has stopped waiting for it, and started the task
            raise NotOpen(resource, self.aget, "it opens after the start-up hooks, and closes at shutdown")
        if isinstance(user := _current_holder(), ResourceUser):
            raise _postpone(resource, user)
        raise NotOpen(resource, self.aget, "it is being reset")

    async def _open_on(self, loop: asyncio.AbstractEventLoop) -> None:
        value = AsyncValue.current(self._spec, loop)
        if value.state is not State.OPENING:  # it is closing
            await value.aclose()
        await value.tried.wait()
        if value.failure is not None:
            raise value.failure

    def _own_loop(self) -> asyncio.AbstractEventLoop:
        """Return the running loop, if it may use this resource."""
        name = self._spec.name
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError(
                f"the async resource {name} belongs to an event loop, and none is running here;"
                " use it in an `async def` task, or define the resource with a plain `def`"
            ) from None
        if loop in self._owner.loops:
            return loop
        used = [each.loop for each in TABLE.values(self._spec) if isinstance(each, AsyncValue)]
        if loop not in used and any(not other.is_closed() for other in (*used, *self._owner.loops)):
            raise RuntimeError(
                f"the async resource {name} belongs to another event loop; use it in an `async def`"
                " task of kind 'async' or 'process', or define the resource with a plain `def`"
            )
        return loop


def _postpone(resource: ResourceSpec, user: ResourceUser) -> RuntimeError | Snooze:
    """Return the exception that puts off a task whose resource is being reset.

    A task that has reset something must use a retry, or it could run again without end.
    """
    text = f"resource {resource.name} is being reset, and `get` cannot wait for that in an async task"
    if user.has_reset:
        return RuntimeError(f"{text}; use `await resource.aget()`")
    user.missed.append(resource)
    snooze = Snooze(0)
    snooze.add_note(text)
    return snooze


def _current_holder() -> Holder | None:
    value = OPENING.get()
    return value if value is not None and value.state is State.OPENING else current_user()


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


class AppResources:
    """Opens and closes an App's resources.

    loops: the event loops on which the App is running.
    """

    def __init__(self) -> None:
        self.loops: list[asyncio.AbstractEventLoop] = []
        self._resources: list[Resource[Any]] = []
        self._keepers: set[object] = set()
        _watch_process(self)

    def define(self, function: Callable[[], object], open_timeout: Duration | None = None) -> Resource[Any]:
        resource: Resource[Any] = Resource(function, self, open_timeout)
        self._resources.append(resource)
        HAS_RESOURCES.set()
        return resource

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Allow resources on the running event loop for the duration of a block.

        On exit, close what this loop opened meanwhile, and the sync resources unless they are kept.
        """
        loop = asyncio.get_running_loop()
        earlier = self._values()
        self.loops.append(loop)

        def is_due(each: Value) -> bool:
            if each.loop is not None:
                return each.loop is loop and each not in earlier
            return not self._keepers and each.state is State.OPEN

        try:
            yield
        finally:
            try:
                while due := list(filter(is_due, self._values())):
                    await live(due[-1]).aclose()
            finally:
                self.loops.remove(loop)

    async def open_async(self) -> None:
        """Open the async resources in order of definition. A failure affects only the tasks that need it."""
        for resource in self._resources:
            if resource._spec.is_async:
                try:
                    await resource.aget()
                except Exception as error:  # noqa: BLE001  the application's generator may raise anything
                    log_failed_opening(resource._spec, error)

    def keep(self, keeper: object) -> None:
        """Keep the sync resources open until `release`, however often the App starts and stops."""
        self._keepers.add(keeper)

    def release(self, keeper: object) -> None:
        self._keepers.discard(keeper)

    def close_sync(self) -> None:
        _close_sync([each for each in TABLE.opened if each.resource.owner is self])

    def disown(self) -> None:
        """Forget the open resources in a forked child process, without closing them, since they are the
        parent's.
        """
        self.loops = []
        self._keepers = set()
        for resource in self._resources:
            resource._spec.last_failure = None

    def _values(self) -> list[Value]:
        """List the values in order of opening, and then the async ones that are still opening."""
        with LOCK:
            values = [each for resource in self._resources for each in TABLE.values(resource._spec)]
            opening = [each for each in values if each.loop is not None and each.state is State.OPENING]
            return [each for each in TABLE.opened if each.resource.owner is self] + opening


_ALL: WeakSet[AppResources] = WeakSet()
_HAS_PROCESS_HOOKS = threading.Event()


def _watch_process(resources: AppResources) -> None:
    _ALL.add(resources)
    if not _HAS_PROCESS_HOOKS.is_set():
        _HAS_PROCESS_HOOKS.set()
        atexit.register(lambda: _close_sync(TABLE.opened))
        host.at_fork(before=LOCK.acquire, after_in_parent=LOCK.release, after_in_child=_disown_after_fork)


def _close_sync(values: list[Value]) -> None:
    for value in values[::-1]:
        if isinstance(value, SyncValue):
            value.close()


def _disown_after_fork() -> None:
    """Forget the open resources in a forked child, because they belong to the parent."""
    LOCK.release()
    leave_attempt()
    if TABLE.opened:
        import ctypes  # deferred: few programs fork with open resources

        # Even finalizing a generator at exit would run its cleanup, on the parent's connections.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(TABLE.opened))
    TABLE.clear()
    for resources in _ALL:
        resources.disown()
