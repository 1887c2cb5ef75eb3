"""Runs the blocking Queue's engine on an event loop in a background thread."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import CancelledError, Future
from typing import Any
from weakref import WeakSet

from tq import host
from tq.errors import BadRequest, OutcomeUnknown

CANCEL_SECONDS = 30.0
"""Time allowed for an interrupted call to clean up."""


class Runner:
    """Runs an engine's coroutines for blocking callers on any thread.

    The background thread starts with the first call.
    """

    def __init__(self, open_engine: Callable[[], object]) -> None:
        """Create the engine at once, and again in a forked child, which needs its own connections."""
        self._open_engine = open_engine
        self._is_closed = False
        self._reset()
        _runners.add(self)

    def _reset(self) -> None:
        self._mutex = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._calls: set[Future[Any]] = set()
        self._engine = self._open_engine()

    def reset_after_fork(self) -> None:
        """Abandon the parent's event loop and connections without touching them."""
        _inherited.append((self._loop, self._thread, self._engine))
        self._reset()

    def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run the work and wait for it. KeyboardInterrupt cancels it and propagates after its cleanup.

        Raises BadRequest after `close` or on the background thread, and OutcomeUnknown if `close` interrupts
        it.
        """
        self._check_thread()
        with self._mutex:
            if self._is_closed:
                raise BadRequest("this queue is closed; create a new one")
            loop = self._running()
            future = asyncio.run_coroutine_threadsafe(_awaited(work), loop)
            self._calls.add(future)
        try:
            return future.result()
        except CancelledError:
            raise OutcomeUnknown("the queue was closed during this call") from None
        except BaseException:
            if not future.done():
                _cancel([future], loop)
            raise
        finally:
            self._calls.discard(future)

    def call(self, function: Callable[[], object]) -> None:
        """Call the function on the engine's event loop. Safe from any thread, including the loop's."""
        loop = self._loop
        if loop is None:
            function()
        else:
            loop.call_soon_threadsafe(function)

    def close(self, last: Callable[[], Awaitable[None]]) -> None:
        """Cancel calls in flight, run `last` and stop the thread."""
        self._check_thread()
        with self._mutex:
            self._is_closed = True
            loop, thread = self._loop, self._thread
            calls = list(self._calls)
        if loop is None or thread is None:
            return  # nothing was ever opened
        try:
            _cancel(calls, loop)
            asyncio.run_coroutine_threadsafe(_awaited(last), loop).result()
        finally:
            self._loop = self._thread = None
            loop.call_soon_threadsafe(loop.stop)
            thread.join()

    def _check_thread(self) -> None:
        if threading.current_thread() is self._thread:
            raise BadRequest(
                "a blocking Queue call from an async handler would deadlock; use AsyncQueue there,"
                " or process_sync"
            )

    def _running(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            self._thread = threading.Thread(target=_serve, args=(self._loop,), name="rustq-loop", daemon=True)
            self._thread.start()
        return self._loop


_runners: WeakSet[Runner] = WeakSet()
_inherited: list[object] = []
"""What a forked child has inherited, kept because its finalizers would close the parent's connections."""


def _after_fork() -> None:
    for runner in list(_runners):
        runner.reset_after_fork()


host.at_fork(after_in_child=_after_fork)


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    asyncio.set_event_loop(loop)
    try:
        loop.run_forever()
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


def _cancel(calls: Sequence[Future[Any]], loop: asyncio.AbstractEventLoop) -> None:
    """Cancel calls and wait for their cleanup, such as requeuing jobs."""
    for call in calls:
        call.cancel()
    if calls:
        asyncio.run_coroutine_threadsafe(_wait_for_cancelled(), loop).result(CANCEL_SECONDS)


async def _awaited[T](work: Callable[[], Awaitable[T]]) -> T:
    return await work()


async def _wait_for_cancelled() -> None:
    """Wait for cancelled tasks to finish."""
    here = asyncio.current_task()
    cancelled = [task for task in asyncio.all_tasks() if task is not here and task.cancelling()]
    if cancelled:
        await asyncio.wait(cancelled, timeout=CANCEL_SECONDS)
