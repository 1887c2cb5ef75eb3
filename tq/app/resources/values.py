"""Opens and closes the values of resources, when `TABLE` says so, by running their generators."""

import asyncio
import gc
import inspect
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from contextvars import Context, ContextVar, copy_context
from typing import Any, cast

from tq.app.control import Snooze
from tq.app.resources.spec import ResourceSpec
from tq.app.resources.table import ResourceTable, State, Value
from tq.app.resources.waits import LOCK, Latch, poll_delays, resource_blocking, thread_blocked
from tq.telemetry.logs import get_logger

log = get_logger("worker")

SLOW_OPENING_S = 30.0
"""How long a resource may take to open before that is logged."""
STUCK_S_MAX = 5.0
"""How long a reset resource waits to reopen while no holder of its old value is able to finish."""

TABLE = ResourceTable(resource_blocking)
"""The table of open values, shared by all Apps, since a resource may use another App's.

It has only LiveValues. Change it under LOCK.
"""
OPENING: ContextVar[Value | None] = ContextVar("tq_opening_resource", default=None)
"""The resource value that the calling code is opening. Background tasks inherit it, so it may be open now."""


class NotOpen(RuntimeError):
    """Raised if `get` finds an async resource not open, since it cannot wait for one.

    aget: the resource's method that can.
    """

    def __init__(self, resource: ResourceSpec, aget: Callable[[], Awaitable[object]], reason: str) -> None:
        super().__init__(
            f"the async resource {resource.name} is not open, because {reason};"
            " open it with `await resource.aget()`, or replace it with `with resource.override(fake):`"
        )
        self.resource = resource
        self._aget = aget


class LiveValue(Value, ABC):
    """A resource's value together with its generator.

    `yielded` is the object that tasks get, while it is open.
    """

    def __init__(self, resource: ResourceSpec, loop: asyncio.AbstractEventLoop | None) -> None:
        super().__init__(resource, loop, None if loop is None else threading.get_ident())
        self.yielded: object = None
        self.failure: BaseException | None = None
        self.after_opening = Latch()
        self.after_closing = Latch()

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    async def aclose(self) -> None: ...

    def _waits_for_replaced(self) -> Iterator[float]:
        """Yield the pauses to sleep until the values that this one replaces have closed, or are stuck too
        long.
        """
        moved_s = time.monotonic()
        for delay_s in poll_delays():
            if not TABLE.still_replaced(self):
                return
            if not TABLE.is_deadlocked(self):
                moved_s = time.monotonic()
            elif time.monotonic() - moved_s >= STUCK_S_MAX:
                text = "opens again beside its old value, whose users may be stuck or abandoned"
                log.warning("resource_reset", f"resource {self.resource.name} {text}")
                self.replaced = []
                return
            yield delay_s

    @contextmanager
    def _opening(self) -> Iterator[None]:
        name = self.resource.name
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
            TABLE.mark_open(self)
            self.after_opening.set()

    def _mark_closing(self) -> bool:
        with LOCK:
            if is_first := TABLE.mark_closing(self):
                self.yielded = None
            return is_first

    def _mark_closed(self) -> None:
        if self.is_reset:
            gc.collect()  # a model in a reference cycle would keep its memory
        with LOCK:
            TABLE.remove(self)
            self.after_opening.set()
            self.after_closing.set()


def live(value: Value) -> LiveValue:
    return cast("LiveValue", value)


def close_if_unused(value: Value) -> None:
    for each in TABLE.unused(value):
        live(each).close()


async def aclose_if_unused(value: Value) -> None:
    for each in TABLE.unused(value):
        await live(each).aclose()


class SyncValue(LiveValue):
    def __init__(self, resource: ResourceSpec) -> None:
        super().__init__(resource, None)
        self._manager: AbstractContextManager[object] | None = None
        self._opener: threading.Thread | None = None

    def claim(self) -> LiveValue:
        """Return the resource's current value.

        If it had none, that is now this one, which the caller must open.
        """
        with LOCK:
            if (current := TABLE.current(self.resource, None)) is None:
                TABLE.add(self)
            return live(current or self)

    def open(self) -> None:
        """Open the value in this thread. The caller then calls `discard_if_failed`, whatever has happened."""
        self._opener = threading.current_thread()
        with self._opening():
            for delay_s in self._waits_for_replaced():
                for each in self.replaced:
                    close_if_unused(each)
                live(self.replaced[0]).after_closing.wait(delay_s)
            with thread_blocked(self.resource, runs_generator=True):
                made: Any = self.resource.function()
                manager = contextmanager(lambda: made)() if inspect.isgenerator(made) else made
                self.yielded, self._manager = manager.__enter__(), manager
                self._mark_open()

    def open_in_thread(self) -> Future[None]:
        """Start to open the value. The future is done once it is open or has a `failure`.

        Not in a loop's pool: other tasks need its few threads, and the process could not exit before it.
        """
        ended: Future[None] = Future()
        ended.set_running_or_notify_cancel()  # cancelling the caller leaves it running

        def run() -> None:
            try:
                self.open()
            except BaseException as error:  # noqa: BLE001  raised in the caller
                self.failure = error
            self.discard_if_failed()
            ended.set_result(None)

        self._opener = threading.Thread(target=run, context=copy_context(), name="tq-resource", daemon=True)
        try:
            self._opener.start()
        except RuntimeError:  # thread limit reached
            self._mark_closed()
            raise
        return ended

    def discard_if_failed(self) -> None:
        """Discard the value if its opening has failed, unless another thread is opening it."""
        if self.state is State.OPENING and self._opener in (None, threading.current_thread()):
            self._mark_closed()

    def close(self) -> None:
        with thread_blocked(self.resource, runs_generator=True):
            if not self._mark_closing():
                return
            try:
                with _logging_close_errors(self.resource):
                    assert self._manager is not None
                    self._manager.__exit__(None, None, None)
            finally:
                self._manager = None
                self._mark_closed()

    async def aclose(self) -> None:
        """Close the value from async code.

        Some clients must be closed by the thread that opened them, and others outside any event loop.
        """
        if self._opener is threading.current_thread():
            self.close()
        else:
            await asyncio.to_thread(self.close)


class AsyncValue(LiveValue):
    """An async resource's value, which opens at once in an asyncio task of its own.

    Create it with `current`.
    """

    loop: asyncio.AbstractEventLoop

    def __init__(self, resource: ResourceSpec, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(resource, loop)
        self.tried = asyncio.Event()
        self._must_close = asyncio.Event()
        # In an empty context, without the task that happened to ask first.
        self._task = loop.create_task(self._run(), name=f"tq resource {resource.name}", context=Context())
        self._task.add_done_callback(self._on_done)
        TABLE.add(self)

    @classmethod
    def current(cls, resource: ResourceSpec, loop: asyncio.AbstractEventLoop) -> AsyncValue:
        """Return the resource's value on the running loop, or start a new one."""
        with LOCK:
            return cast("AsyncValue", TABLE.current(resource, loop) or cls(resource, loop))

    @property
    def is_halted(self) -> bool:
        return not self.loop.is_running()

    def replace_soon(self) -> None:
        """Start the replacement of a reset value, because `get` cannot wait for it. Thread-safe."""
        with suppress(RuntimeError):  # the loop has closed
            self.loop.call_soon_threadsafe(self._replace, context=Context())

    def close(self) -> None:
        """Ask the value to close, without waiting for that. Thread-safe."""
        with suppress(RuntimeError):  # as above
            self.loop.call_soon_threadsafe(self._must_close.set)

    async def aclose(self) -> None:
        if asyncio.get_running_loop() is not self.loop:
            self.close()
            return
        self._must_close.set()
        if self.state is State.OPENING:
            self._task.cancel()
        await asyncio.wait([self._task])

    def _replace(self) -> None:
        if not self._task.cancelling():
            self.current(self.resource, self.loop)

    async def _open(self) -> AbstractAsyncContextManager[object]:
        """Open the value by running its generator.

        If the generator `get`s a resource that is not open yet, open that one and start again.
        """
        for delay_s in self._waits_for_replaced():
            for each in self.replaced:
                await aclose_if_unused(each)
            await asyncio.sleep(delay_s)
        needed: set[ResourceSpec] = set()
        while True:
            made: Any = self.resource.function()
            manager: AbstractAsyncContextManager[object] = (
                asynccontextmanager(lambda: made)() if inspect.isasyncgen(made) else made  # noqa: B023
            )
            try:
                self.yielded = await manager.__aenter__()
            except NotOpen as error:
                if error.resource in needed:
                    raise
                needed.add(error.resource)
                open_missing = error._aget
            else:
                return manager
            await open_missing()

    async def _run(self) -> None:
        resource = self.resource
        try:
            with self._opening():
                manager = await self._open()
        except (Exception, Snooze) as error:  # noqa: BLE001  raised in everyone who waits for the resource
            self.failure = resource.last_failure = error
            if self.is_replacement:
                log_failed_opening(resource, error)
            return
        resource.last_failure = None
        self._mark_open()
        self.tried.set()
        try:
            await self._must_close.wait()
        except asyncio.CancelledError:
            # `asyncio.run` is ending, and has cancelled all tasks at once. Newer resources close first.
            if newer := [each._task for each in self._opened_later() if each._task.cancelling()]:
                await asyncio.wait(newer)
        self._mark_closing()
        with _logging_close_errors(resource):
            await manager.__aexit__(None, None, None)

    def _opened_later(self) -> list[AsyncValue]:
        opened = [each for each in TABLE.opened if each.resource.owner is self.resource.owner]
        later = opened[opened.index(self) + 1 :]
        return [each for each in later if isinstance(each, AsyncValue) and each.loop is self.loop]

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if self.failure is None and self.state is State.OPENING:
            self.failure = RuntimeError(f"the opening of resource {self.resource.name} was cancelled")
        self._mark_closed()
        self.tried.set()


def log_failed_opening(resource: ResourceSpec, error: BaseException) -> None:
    text = f"resource {resource.name} could not be opened; its next use tries again"
    log.error("resource_failed", f"{text}: {error!r}", exc_info=error)


@contextmanager
def _logging_close_errors(resource: ResourceSpec) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  the other resources must still be closed
        log.error("resource_failed", f"resource {resource.name} failed to close: {error!r}", exc_info=error)
