"""A job store that shows how far a worker's search for overdue jobs has come."""

import asyncio
from collections.abc import Sequence

from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.integrations.rustq.redis_storage import RedisStorage

LOOKS = 8


class Watched(RedisStorage):
    """Notes each look for overdue jobs when it begins, which is when the one before is over."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.is_due = False
        self.looking = None
        self.overdue: set[str] = set()
        self._checks = 0
        self._looks = 0
        self._is_enough = asyncio.Event()

    async def take_overdue(self, queue: str, again_ms: int, limit: int) -> Sequence[str]:
        self.looking = asyncio.current_task()
        self._checks += 1
        self._looks += self.is_due
        if self._looks > LOOKS:
            self._is_enough.set()
        found = await super().take_overdue(queue, again_ms, limit)
        self.is_due = self.is_due or bool(found)
        self.overdue.update(found)
        return found

    async def looked(self) -> None:
        """Return when there were LOOKS looks since the first job was overdue."""
        await asyncio.wait_for(self._is_enough.wait(), DEADLINE_S)

    async def checked(self) -> None:
        """Return when a check that begins after this call is over."""
        begun = self._checks
        await async_wait_until(lambda: self._checks >= begun + 2)
