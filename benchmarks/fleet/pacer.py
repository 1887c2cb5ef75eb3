"""Decides when the fleet's senders may send."""

import asyncio
from collections import deque
from collections.abc import Callable

UNFINISHED_MAX = 400
"""Without a bound, senders would outrun the workers and build a backlog."""


class Pacer:
    """Lets idle senders send in turn while few tasks are unfinished, and counts the completed tasks."""

    def __init__(self, senders: int, unfinished_max: int = UNFINISHED_MAX) -> None:
        self._senders = senders
        self._unfinished_max = unfinished_max
        self._completed = 0
        self._unfinished = 0
        self._is_running = False
        self._idle: deque[Callable[[], None]] = deque()
        self._drained = asyncio.Event()
        self._failure: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def run(self, seconds: float) -> int:
        """Send for `seconds`, wait for every completion and reply, and return the number of tasks."""
        self._completed = 0
        self._drained.clear()
        self._is_running = True
        self._advance()
        await asyncio.sleep(seconds)
        self._is_running = False
        await self._drained.wait()
        return self._completed

    def offer(self, send: Callable[[], None]) -> None:
        """Call `send` once, when there is room for another task."""
        self._idle.append(send)
        self._advance()

    def complete(self, tasks: int) -> None:
        self._completed += tasks
        self._unfinished -= tasks
        self._advance()

    def fail(self, reason: str) -> None:
        if not self._failure.done():
            self._failure.set_result(reason)

    async def raise_on_failure(self) -> None:
        raise RuntimeError(await self._failure)

    def _advance(self) -> None:
        while self._is_running and self._idle and self._unfinished < self._unfinished_max:
            self._unfinished += 1
            send = self._idle.popleft()
            send()
        if not self._unfinished and len(self._idle) == self._senders:
            self._drained.set()
