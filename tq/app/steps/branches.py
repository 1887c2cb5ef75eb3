"""Tracks the steps in progress on one event loop, so that a wait does not cut off its siblings."""

from __future__ import annotations

import asyncio

from tq.app.steps.keys import Key
from tq.app.steps.order import LoopOrder

QUIET_TURNS = 20
"""Iterations of the event loop without a step before an async wait suspends the task.

They let a finished step's result pass through `gather` or a TaskGroup to the code that starts the next.
"""


class Branches:
    """catching_up: held while the history is loaded or failures are saved."""

    def __init__(self) -> None:
        self.active: set[Key] = set()
        self.catching_up = asyncio.Lock()
        self.order = LoopOrder()
        self._idle = asyncio.Event()

    def leave(self, key: Key) -> None:
        self.active.discard(key)
        if not self.active:
            self._idle.set()

    async def until_quiet(self) -> None:
        turns = 0
        while turns < QUIET_TURNS:
            if self.active:
                self._idle.clear()
                await self._idle.wait()
                turns = 0
            else:
                await asyncio.sleep(0)
                turns += 1
