"""Lets the tools of a response finish although one of them fails.

pydantic-ai cancels the other tools as soon as one raises. Their work would then not be saved, and the retry
would do it again. So a tool's exception is held back inside its step. Its failure is then saved after the
outcomes of the others, and a replay needs to hold nothing back. Nothing is shielded: a timeout or a cancel
still stops every tool.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import tq

START_ITERATIONS = 20
"""How many event loop iterations a tool that fails at once waits for the others to start their steps."""
HOLD_SHARE_MAX = 0.5
"""The share of the attempt's remaining time for which a tool's failure waits for the other tools."""


class ParallelTools:
    """Tracks which tool calls of one response are in their steps."""

    def __init__(self) -> None:
        self._working: set[object] = set()
        self._idle = asyncio.Event()

    @contextmanager
    def in_step(self, call: object) -> Iterator[None]:
        self._working.add(call)
        self._idle.clear()
        try:
            yield
        finally:
            self._leave(call)

    async def let_others_finish(self, failed: object) -> None:
        """Wait for the response's other tools to finish. Call it in the step of a tool that has raised.

        Several such tools go on in the order of failure.
        """
        self._leave(failed)
        for _ in range(START_ITERATIONS):
            await asyncio.sleep(0)
        with suppress(TimeoutError):
            async with asyncio.timeout(tq.current().remaining * HOLD_SHARE_MAX):
                while self._working:
                    await self._idle.wait()

    def _leave(self, call: object) -> None:
        self._working.discard(call)
        if not self._working:
            self._idle.set()
