"""Waiting primitives for the asyncio pool. `sync/waits.py` has the same interface for threads."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any


class Signal:
    """A one-shot event."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, seconds: float) -> bool:
        """Wait for the event. Return False on timeout."""
        try:
            async with asyncio.timeout(max(seconds, 0.0)):
                return await self._event.wait()
        except TimeoutError:
            return False


def clock() -> Callable[[], float]:
    """Return the clock that deadlines use, in seconds."""
    return asyncio.get_running_loop().time


async def pause(seconds: float) -> None:
    if seconds > 0:
        await asyncio.sleep(seconds)


current_scope = asyncio.get_running_loop
"""Returns what connections belong to: here, the running event loop."""


def is_scope_closed(loop: asyncio.AbstractEventLoop) -> bool:
    return loop.is_closed()


Future = asyncio.Future
current_runner = asyncio.current_task


def new_future() -> Future[Any]:
    return asyncio.get_running_loop().create_future()


def spawn(work: Callable[[], Coroutine[Any, Any, None]], name: str, *, is_daemon: bool) -> object:
    """Run `work` in a task, and return what `current_runner` gives there. Keep a reference to it."""
    return asyncio.create_task(work(), name=name, context=Context())
