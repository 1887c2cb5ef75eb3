"""Shared resources: clients and pools that the tasks of one process open once.

    @app.resource
    async def http() -> AsyncIterator[httpx.AsyncClient]:
        async with httpx.AsyncClient() as client:
            yield client

A sync resource belongs to the process. An async one belongs to an event loop, where an asyncio task of its
own holds it open. That task enters and leaves the generator, as task groups require, and outlives the caller
that asked first.
"""

from __future__ import annotations

import asyncio
import atexit
import inspect
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
)
from contextvars import Context, ContextVar
from typing import Any, Generic, TypeVar, cast
from weakref import WeakSet

from tq.app.value_types import signature_of, underlying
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
_OPENING: ContextVar[tuple[Resource[Any], ...]] = ContextVar("tq_opening_resources", default=())
"""The resources whose generators led to this call, outermost first."""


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
        self._reset()

    def get(self) -> T:
        """Return the value. A sync resource is opened on first use, and by one thread only.

        If opening fails, this raises its exception and the next call tries again. Raises RuntimeError for an
        async resource unless it is open, as it is in a worker, and this runs on its event loop.
        """
        if overrides := self._overrides[-1:]:
            return cast("T", overrides[0])
        if not self._is_async:
            return cast("T", (self._shared or self._open_shared()).value)
        loop = self._own_loop()
        held = self._held.get(loop)
        if held is not None and held.is_open:
            return cast("T", held.value)
        if (failure := self._failure) is not None and loop in self._owner.loops:
            self._hold(loop)  # so that the task's retry finds it open
            raise RuntimeError(f"resource {self._name} could not be opened: {failure!r}") from failure
        raise _NotOpen(self, is_starting=loop in self._owner.loops)

    async def aget(self) -> T:
        """`get` for async code. It also opens an async resource, and opens a sync one in another thread."""
        if overrides := self._overrides[-1:]:
            return cast("T", overrides[0])
        if not self._is_async:
            shared = self._shared
            return cast("T", shared.value) if shared else await asyncio.to_thread(self.get)
        held = self._hold(self._own_loop())
        if not held.is_open:
            self._check_cycle()
            await held.has_tried.wait()
            if held.failure is not None:
                raise held.failure
        return cast("T", held.value)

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

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._shared: _Shared | None = None
        self._held: dict[asyncio.AbstractEventLoop, _Held] = {}
        """More than one only while a worker replaces a blocked loop, or a process runs several workers."""
        self._failure: BaseException | None = None

    def _check_cycle(self) -> None:
        if self in (chain := _OPENING.get()):
            names = " -> ".join(each._name for each in (*chain, self))
            raise RuntimeError(f"resources need each other to open: {names}")

    def _open_shared(self) -> _Shared:
        self._check_cycle()
        with self._lock:
            if self._shared is None:
                token = _OPENING.set((*_OPENING.get(), self))
                try:
                    made: Any = self._function()
                    manager = contextmanager(lambda: made)() if inspect.isgenerator(made) else made
                    shared = _Shared(self, manager)
                finally:
                    _OPENING.reset(token)
                self._owner.record(shared)
                self._shared = shared
            return self._shared

    def _own_loop(self) -> asyncio.AbstractEventLoop:
        """Return the running loop, if it may use this resource."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError(
                f"the async resource {self._name} belongs to an event loop, and none is running here;"
                " use it in an `async def` task, or define the resource with a plain `def`"
            ) from None
        if loop in self._held or loop in self._owner.loops:
            return loop
        if any(not other.is_closed() for other in (*self._held, *self._owner.loops)):
            raise RuntimeError(
                f"the async resource {self._name} belongs to another event loop; use it in an `async def`"
                " task of kind 'async' or 'process', or define the resource with a plain `def`"
            )
        return loop

    def _hold(self, loop: asyncio.AbstractEventLoop) -> _Held:
        if loop not in self._held:
            self._held[loop] = _Held(self, loop)
        return self._held[loop]


class _NotOpen(RuntimeError):
    """`get` cannot wait for an async resource to open."""

    def __init__(self, resource: Resource[Any], *, is_starting: bool) -> None:
        reason = (
            "it opens after the start-up hooks, and closes at shutdown"
            if is_starting
            else "no worker has started on this event loop"
        )
        super().__init__(
            f"the async resource {resource._name} is not open, because {reason};"
            " open it with `await resource.aget()`, or replace it with `with resource.override(fake):`"
        )
        self.resource = resource


class _Shared:
    """An open sync resource."""

    def __init__(self, resource: Resource[Any], manager: AbstractContextManager[object]) -> None:
        self._resource = resource
        self._manager = manager
        self._thread = threading.current_thread()
        self.value = manager.__enter__()

    def close(self) -> None:
        if not self._resource._owner.forget(self):
            return  # another thread is closing it
        self._resource._shared = None
        with _logging_close_errors(self._resource):
            self._manager.__exit__(None, None, None)

    async def aclose(self) -> None:
        """Some clients must be closed by the thread that opened them, and others outside any event loop."""
        if self._thread is threading.current_thread():
            self.close()
        else:
            await asyncio.to_thread(self.close)


class _Held:
    """An async resource on one event loop, from the start of its opening to the end of its closing."""

    def __init__(self, resource: Resource[Any], loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.value: object = None
        self.is_open = False
        self.failure: BaseException | None = None
        self.has_tried = asyncio.Event()
        self._resource = resource
        self._must_close = asyncio.Event()
        context = Context()  # without the task that happened to ask first
        context.run(_OPENING.set, (*_OPENING.get(), resource))
        self._task = loop.create_task(self._run(), name=f"tq resource {resource._name}", context=context)
        self._task.add_done_callback(self._on_done)

    async def aclose(self) -> None:
        self._must_close.set()
        await asyncio.wait([self._task])

    async def _open(self) -> AbstractAsyncContextManager[object]:
        """If the generator `get`s a resource that is not open yet, open that one and start again."""
        needed: set[Resource[Any]] = set()
        while True:
            made: Any = self._resource._function()
            manager: AbstractAsyncContextManager[object] = (
                asynccontextmanager(lambda: made)() if inspect.isasyncgen(made) else made  # noqa: B023
            )
            try:
                self.value = await manager.__aenter__()
            except _NotOpen as error:
                if error.resource in needed:
                    raise
                needed.add(missing := error.resource)
            else:
                return manager
            await missing.aget()

    async def _run(self) -> None:
        resource = self._resource
        try:
            manager = await self._open()
        except Exception as error:  # noqa: BLE001  raised in everyone who waits for the resource
            self.failure = resource._failure = error
            return
        self.is_open, resource._failure = True, None
        resource._owner.record(self)
        self.has_tried.set()
        try:
            await self._must_close.wait()
        except asyncio.CancelledError:
            # `asyncio.run` is ending, and has cancelled all tasks at once. Newer resources close first.
            newer = [each._task for each in resource._owner.held_after(self) if each._task.cancelling()]
            if newer:
                await asyncio.wait(newer)
        self.is_open = False
        with _logging_close_errors(resource):
            await manager.__aexit__(None, None, None)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if self.failure is None and not self.has_tried.is_set():
            self.failure = RuntimeError(f"the opening of resource {self._resource._name} was cancelled")
        self._resource._held.pop(self.loop, None)
        self._resource._owner.forget(self)
        self.has_tried.set()


class AppResources:
    """An App's resources, and the order in which they were opened.

    loops: the event loops on which the App is running.
    """

    def __init__(self) -> None:
        self.loops: list[asyncio.AbstractEventLoop] = []
        self._resources: list[Resource[Any]] = []
        self._opened: list[_Shared | _Held] = []
        self._keepers: set[object] = set()
        _watch_process(self)

    def define(self, function: Callable[[], object]) -> Resource[Any]:
        resource: Resource[Any] = Resource(function, self)
        self._resources.append(resource)
        return resource

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """On exit, close what this loop opened meanwhile, and the sync resources unless they are kept."""
        loop = asyncio.get_running_loop()
        earlier = [each for each in self._opened if isinstance(each, _Held)]
        self.loops.append(loop)

        def is_due(each: _Shared | _Held) -> bool:
            if isinstance(each, _Held):
                return each.loop is loop and each not in earlier
            return not self._keepers

        try:
            yield
        finally:
            try:
                for each in self._opened[::-1]:
                    if is_due(each):
                        await each.aclose()
            finally:
                self.loops.remove(loop)

    async def open_async(self) -> None:
        """Open the async resources in order of definition. A failure affects only the tasks that need it."""
        for resource in self._resources:
            if resource._is_async:
                try:
                    await resource.aget()
                except Exception as error:  # noqa: BLE001  the application's generator may raise anything
                    text = f"resource {resource._name} could not be opened; its next use tries again"
                    log.error("resource_failed", f"{text}: {error!r}", exc_info=error)

    def keep(self, keeper: object) -> None:
        """Keep the sync resources open until `release`, however often the App starts and stops."""
        self._keepers.add(keeper)

    def release(self, keeper: object) -> None:
        self._keepers.discard(keeper)

    def close_sync(self) -> None:
        for each in self._opened[::-1]:
            if isinstance(each, _Shared):
                each.close()

    def record(self, opened: _Shared | _Held) -> None:
        self._opened.append(opened)
        _IN_USE.add(self)

    def forget(self, opened: _Shared | _Held) -> bool:
        """Return whether it was recorded as open."""
        try:
            self._opened.remove(opened)
        except ValueError:
            return False
        if not self._opened:
            _IN_USE.discard(self)
        return True

    def held_after(self, held: _Held) -> list[_Held]:
        newer = self._opened[self._opened.index(held) + 1 :]
        return [each for each in newer if isinstance(each, _Held) and each.loop is held.loop]

    def disown(self) -> None:
        """Start afresh in a forked child. What is open belongs to the parent."""
        if self._opened:
            import ctypes  # deferred: few programs fork with open resources

            # Even finalizing a generator at exit would run its cleanup, on the parent's connections.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._opened))
        self._opened, self.loops, self._keepers = [], [], set()
        for resource in self._resources:
            resource._reset()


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
            os.register_at_fork(after_in_child=_disown_after_fork)


def _close_at_exit() -> None:
    for resources in list(_IN_USE):
        resources.close_sync()


def _disown_after_fork() -> None:
    _IN_USE.clear()
    for resources in _ALL:
        resources.disown()


@contextmanager
def _logging_close_errors(resource: Resource[Any]) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  the other resources must still be closed
        log.error("resource_failed", f"resource {resource._name} failed to close: {error!r}", exc_info=error)
