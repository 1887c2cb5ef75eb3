"""Runs AsyncQueue's engine on the caller's event loop. `sync_runner` is the blocking counterpart."""

import asyncio
from collections.abc import Awaitable, Callable

from tq.errors import BadRequest


class Runner:
    def __init__(self, open_engine: Callable[[], object]) -> None:
        """Create the engine at once, by calling `open_engine`."""
        open_engine()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_closed = False

    async def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run work with the engine. Raises BadRequest after `close`."""
        if self._is_closed:
            raise BadRequest("this queue is closed; create a new one")
        self._loop = asyncio.get_running_loop()
        return await work()

    def call(self, function: Callable[[], object]) -> None:
        """Call the function on the engine's event loop. Thread-safe."""
        if self._loop is None or self._loop.is_closed() or self._loop is asyncio._get_running_loop():
            function()
        else:
            self._loop.call_soon_threadsafe(function)

    async def close(self, last: Callable[[], Awaitable[None]]) -> None:
        """Run `last`, then reject further work."""
        await self.run(last)
        self._is_closed = True
