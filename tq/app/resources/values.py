"""One value of a resource, from the start of its opening to the end of its closing, and those who hold it.

The rules of a reset:

1. An attempt holds the values that it got until it ends, and a value those that its generator got. Holding a
   value includes all that this value holds.
2. Resetting a value resets the values that hold it. It is given to nobody new.
3. A value that was reset closes once nothing holds it.
4. Its replacement opens only then, because two copies of a model may not fit in memory. The exception is a
   value whose holders are all stuck, or may be.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any

from tq.app.resources.waits import LOCK, Latch, poll_delays, resource_blocking, thread_blocked
from tq.telemetry.logs import get_logger

if TYPE_CHECKING:
    from tq.app.resources.resource import Resource

log = get_logger("worker")

SLOW_OPENING_S = 30.0
"""An opening that takes longer is logged."""
STUCK_S_MAX = 5.0
"""How long a replacement waits while no holder of the old value is able to finish."""

OPENING: ContextVar[Value | None] = ContextVar("tq_opening_resource", default=None)
"""The value whose generator led to this call. Background tasks inherit it, so it may be open by now."""


class NotOpen(RuntimeError):
    """`get` cannot wait for an async resource to open."""

    def __init__(self, resource: Resource[Any], reason: str) -> None:
        super().__init__(
            f"the async resource {resource._name} is not open, because {reason};"
            " open it with `await resource.aget()`, or replace it with `with resource.override(fake):`"
        )
        self.resource = resource


class Holder:
    """An attempt or a value. Change it only under LOCK.

    awaited: the resources that it is waiting for.
    thread: the thread that must run for it to end, if there is one.
    """

    __slots__ = ("awaited", "held", "thread")

    def __init__(self, thread: int | None) -> None:
        self.held: dict[Resource[Any], Value] = {}
        self.awaited: list[Resource[Any]] = []
        self.thread = thread

    def hold(self, value: Value) -> None:
        for each in (*value.held.values(), value):
            if self.held.setdefault(each.resource, each) is each:
                each.holders.add(self)

    def release(self, value: Value) -> None:
        if self.held.get(value.resource) is value:
            value.holders.discard(self)
            del self.held[value.resource]

    def is_stuck(self) -> bool:
        """Whether it waits for the holders of a reset value, who may in turn be waiting for it."""
        awaited = [*self.awaited, *filter(None, [resource_blocking(self.thread)])]
        return any(path[-1].replaced for each in awaited for path in openings_behind(each))


UNATTRIBUTED = Holder(None)
"""Stands for the threads without an attempt's context while they wait. Any holder may be waiting for them."""


class Value(Holder, ABC):
    """value: what the generator has yielded, while `is_open`.
    has_tried: its opening has ended, one way or the other.
    replaced: the reset values that must close before it opens.
    """

    def __init__(self, resource: Resource[Any], loop: asyncio.AbstractEventLoop | None) -> None:
        super().__init__(None if loop is None else threading.get_ident())
        self.resource = resource
        self.loop = loop
        self.value: object = None
        self.holders: set[Holder] = set()
        self.has_tried = self.is_open = self.is_reset = self.is_closed = False
        self.is_replacement = False
        self.after_opening, self.after_closing = Latch(), Latch()
        self.replaced: list[Value] = []

    def register(self) -> None:
        """Make it the resource's current value. Call under LOCK."""
        old = [each for each in self.resource._values if each.is_reset and each.loop is self.loop]
        self.replaced = [*old, *(each for one in old for each in one.held.values() if each.is_reset)]
        self.is_replacement = bool(old)
        self.resource._values.append(self)

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    async def aclose(self) -> None: ...

    def mark_reset(self) -> None:
        self.is_reset = True
        for each in self._dependents():
            if not each.is_reset:
                each.mark_reset()

    def close_if_unused(self) -> None:
        for each in self._unused():
            each.close()

    async def aclose_if_unused(self) -> None:
        for each in self._unused():
            await each.aclose()

    def is_stuck(self) -> bool:
        holders = list(self.holders)
        if holders:
            return all(each.is_stuck() for each in holders)
        return super().is_stuck() or (self.loop is not None and not self.loop.is_running())

    def _dependents(self) -> list[Value]:
        return [each for each in list(self.holders) if isinstance(each, Value)]

    def _unused(self) -> Iterator[Value]:
        """Yield the reset values that can close, dependents first. Close each before taking the next."""
        for each in self._dependents():
            yield from each._unused()
        if self.is_reset and self.has_tried and not self.holders:
            yield self

    def _waits_for_replaced(self) -> Iterator[float]:
        """Yield delays until the replaced values have closed, or have been stuck for too long."""
        moved_s = time.monotonic()
        for delay_s in poll_delays():
            self.replaced = [each for each in self.replaced if not each.is_closed]
            paths = (path for each in list(UNATTRIBUTED.awaited) for path in openings_behind(each))
            if not (any(self in path for path in paths) or all(each.is_stuck() for each in self.replaced)):
                moved_s = time.monotonic()
            elif self.replaced and time.monotonic() - moved_s >= STUCK_S_MAX:
                text = "opens again beside its old value, whose users may be stuck or abandoned"
                log.warning("resource_reset", f"resource {self.resource._name} {text}")
                self.replaced = []
            if not self.replaced:
                return
            yield delay_s

    @contextmanager
    def _opening(self) -> Iterator[None]:
        name = self.resource._name
        text = f"resource {name} is still opening after {SLOW_OPENING_S:g} s; waiting"
        timer = threading.Timer(SLOW_OPENING_S, log.warning, ("resource_slow", text))
        timer.daemon = True
        token = OPENING.set(self)
        try:
            with suppress(RuntimeError):  # thread limit reached
                timer.start()
            yield
        except Exception as error:
            note = f"while opening resource {name}"
            with suppress(AttributeError):  # a frozen dataclass
                if note not in getattr(error, "__notes__", ()):
                    error.add_note(note)
            raise
        finally:
            timer.cancel()
            OPENING.reset(token)

    def _mark_open(self) -> None:
        with LOCK:
            self.resource._owner.record(self)
            self.has_tried = self.is_open = True
            self.after_opening.set()

    def _mark_closing(self) -> None:
        with LOCK:
            self.is_open, self.value = False, None

    def _mark_closed(self) -> None:
        if self.is_reset:
            gc.collect()  # a model in a reference cycle would keep its memory
        with LOCK:
            self.has_tried = self.is_closed = True
            if self in self.resource._values:
                self.resource._values.remove(self)
            for each in list(self.held.values()):
                self.release(each)
            self.after_opening.set()
            self.after_closing.set()


def openings_behind(resource: Resource[Any], path: tuple[Value, ...] = ()) -> Iterator[tuple[Value, ...]]:
    """Yield each chain of openings in which one waits for the next, starting at this resource."""
    for value in list(resource._values):
        if not value.has_tried and value not in path:
            yield (*path, value)
            for each in list(value.awaited):
                yield from openings_behind(each, (*path, value))


class SyncValue(Value):
    def __init__(self, resource: Resource[Any]) -> None:
        super().__init__(resource, None)
        self._manager: AbstractContextManager[object] | None = None
        self._opener: threading.Thread | None = None

    def open(self) -> None:
        """Open it in this thread. The caller then calls `discard_if_failed`, whatever has happened."""
        self._opener = threading.current_thread()
        with self._opening():
            for delay_s in self._waits_for_replaced():
                for each in self.replaced:
                    each.close_if_unused()
                self.replaced[0].after_closing.wait(delay_s)
            with thread_blocked(self.resource, runs_generator=True):
                made: Any = self.resource._function()
                manager = contextmanager(lambda: made)() if inspect.isgenerator(made) else made
                self.value, self._manager = manager.__enter__(), manager
                self._mark_open()

    def discard_if_failed(self) -> None:
        if not self.has_tried:
            self._mark_closed()

    def close(self) -> None:
        with thread_blocked(self.resource, runs_generator=True):
            if not self.resource._owner.forget(self):
                return  # another thread is closing it
            try:
                self._mark_closing()
                with _logging_close_errors(self.resource):
                    assert self._manager is not None
                    self._manager.__exit__(None, None, None)
            finally:
                self._manager = None
                self._mark_closed()

    async def aclose(self) -> None:
        """Some clients must be closed by the thread that opened them, and others outside any event loop."""
        if self._opener is threading.current_thread():
            self.close()
        else:
            await asyncio.to_thread(self.close)


class AsyncValue(Value):
    """Starts to open at once, in an asyncio task that holds it open. Create it on its loop, under LOCK."""

    loop: asyncio.AbstractEventLoop

    def __init__(self, resource: Resource[Any], loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(resource, loop)
        self.failure: BaseException | None = None
        self.tried = asyncio.Event()
        self._must_close = asyncio.Event()
        # In an empty context, without the task that happened to ask first.
        self._task = loop.create_task(self._run(), name=f"tq resource {resource._name}", context=Context())
        self._task.add_done_callback(self._on_done)
        self.register()

    def mark_reset(self) -> None:
        """Its replacement starts at once, because `get` cannot wait for it."""
        super().mark_reset()
        with suppress(RuntimeError):  # the loop has closed
            self.loop.call_soon_threadsafe(self._replace, context=Context())

    def close(self) -> None:
        """Only ask it to close. Thread-safe."""
        with suppress(RuntimeError):  # as above
            self.loop.call_soon_threadsafe(self._must_close.set)

    async def aclose(self) -> None:
        if asyncio.get_running_loop() is not self.loop:
            self.close()
            return
        self._must_close.set()
        if not self.has_tried:
            self._task.cancel()
        await asyncio.wait([self._task])

    def _replace(self) -> None:
        if not self._task.cancelling():
            self.resource._value_on(self.loop)

    async def _open(self) -> AbstractAsyncContextManager[object]:
        """If the generator `get`s a resource that is not open yet, open that one and start again."""
        for delay_s in self._waits_for_replaced():
            for each in self.replaced:
                await each.aclose_if_unused()
            await asyncio.sleep(delay_s)
        needed: set[Resource[Any]] = set()
        while True:
            made: Any = self.resource._function()
            manager: AbstractAsyncContextManager[object] = (
                asynccontextmanager(lambda: made)() if inspect.isasyncgen(made) else made  # noqa: B023
            )
            try:
                self.value = await manager.__aenter__()
            except NotOpen as error:
                if error.resource in needed:
                    raise
                needed.add(missing := error.resource)
            else:
                return manager
            await missing.aget()

    async def _run(self) -> None:
        resource = self.resource
        try:
            with self._opening():
                manager = await self._open()
        except Exception as error:  # noqa: BLE001  raised in everyone who waits for the resource
            self.failure = resource._failure = error
            if self.is_replacement:
                log_failed_opening(resource, error)
            return
        resource._failure = None
        self._mark_open()
        self.tried.set()
        try:
            await self._must_close.wait()
        except asyncio.CancelledError:
            # `asyncio.run` is ending, and has cancelled all tasks at once. Newer resources close first.
            newer = [each._task for each in resource._owner.opened_after(self) if each._task.cancelling()]
            if newer:
                await asyncio.wait(newer)
        self._mark_closing()
        with _logging_close_errors(resource):
            await manager.__aexit__(None, None, None)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if self.failure is None and not self.has_tried:
            self.failure = RuntimeError(f"the opening of resource {self.resource._name} was cancelled")
        self.resource._owner.forget(self)
        self._mark_closed()
        self.tried.set()


def log_failed_opening(resource: Resource[Any], error: Exception) -> None:
    text = f"resource {resource._name} could not be opened; its next use tries again"
    log.error("resource_failed", f"{text}: {error!r}", exc_info=error)


@contextmanager
def _logging_close_errors(resource: Resource[Any]) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  the other resources must still be closed
        log.error("resource_failed", f"resource {resource._name} failed to close: {error!r}", exc_info=error)
