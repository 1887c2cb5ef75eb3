"""Where the blocking Queue runs: on an event loop in a thread of its own. `aio_home` is the twin without one."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import CancelledError, Future
from typing import Any, TypeVar
from weakref import WeakSet

from tq.errors import BadRequest, OutcomeUnknown

T = TypeVar("T")

CANCEL_SECONDS = 30.0
"""How long an interrupted call may take to put its things in order."""


class Home:
    """Runs what the engine does. The thread starts with the first call; any number of threads may call."""

    def __init__(self, open_engine: Callable[[], object]) -> None:
        """open_engine: makes what runs here; called at once, and after a fork by the child, which makes its own connections."""
        self._open_engine = open_engine
        self._is_closed = False
        self._begin()
        _homes.add(self)

    def _begin(self) -> None:
        self._mutex = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._calls: set[Future[Any]] = set()
        self._engine = self._open_engine()

    def begin_again(self) -> None:
        """After a fork, in the child: neither thread nor connections came along, and what is left of them is never touched."""
        _left_behind.append((self._loop, self._thread, self._engine))
        self._begin()

    def run(self, work: Callable[[], Awaitable[T]]) -> T:
        """Wait for it. KeyboardInterrupt cancels it, lets it put its things in order and goes on.

        Raises BadRequest after `close`, and when it is called from where it would run; OutcomeUnknown when `close` ends it.
        """
        self._check_thread()
        with self._mutex:
            if self._is_closed:
                raise BadRequest("this queue is closed; make a new one")
            loop = self._running()
            future = asyncio.run_coroutine_threadsafe(_awaited(work), loop)
            self._calls.add(future)
        try:
            return future.result()
        except CancelledError:
            raise OutcomeUnknown("the queue was closed while this call was under way") from None
        except BaseException:
            if not future.done():
                _cancel([future], loop)
            raise
        finally:
            self._calls.discard(future)

    def call(self, function: Callable[[], object]) -> None:
        """Call this where the engine runs; from any thread, that one too."""
        loop = self._loop
        if loop is None:
            function()
        else:
            loop.call_soon_threadsafe(function)

    def close(self, last: Callable[[], Awaitable[None]]) -> None:
        """End the calls that are under way, run this, and end the thread."""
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
                "this call blocks, and would wait for itself: async handlers run where it does its work; use AsyncQueue there,"
                " or process_sync"
            )

    def _running(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            self._thread = threading.Thread(target=_serve, args=(self._loop,), name="rustq-loop", daemon=True)
            self._thread.start()
        return self._loop


_homes: WeakSet[Home] = WeakSet()
_left_behind: list[object] = []
"""Never collected: an event loop whose thread is not here, and connections on it, would try to close themselves."""


def _after_fork() -> None:
    for home in list(_homes):
        home.begin_again()


os.register_at_fork(after_in_child=_after_fork)


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    asyncio.set_event_loop(loop)
    try:
        loop.run_forever()
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


def _cancel(calls: Sequence[Future[Any]], loop: asyncio.AbstractEventLoop) -> None:
    """Return when they are through with it: what was cancelled may still be answering for what it held."""
    for call in calls:
        call.cancel()
    if calls:
        asyncio.run_coroutine_threadsafe(_others_done(), loop).result(CANCEL_SECONDS)


async def _awaited(work: Callable[[], Awaitable[T]]) -> T:
    return await work()


async def _others_done() -> None:
    """Wait for tasks that have been cancelled and are not through with it yet."""
    here = asyncio.current_task()
    cancelled = [task for task in asyncio.all_tasks() if task is not here and task.cancelling()]
    if cancelled:
        await asyncio.wait(cancelled, timeout=CANCEL_SECONDS)
