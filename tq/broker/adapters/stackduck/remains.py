"""What Redis still has of jobs that have ended. It goes before their rows do: without a row it passes for a job."""

from __future__ import annotations

from collections.abc import Set

from tq.broker.adapters.stackduck.redis_line import RedisLine
from tq.broker.compat.stackduck.stored import QUEUE_PREFIX


class Remains:
    """Raises StoreAway wherever it awaits. Ids are in their usual form, as Redis has them."""

    def __init__(self, line: RedisLine) -> None:
        self._line = line

    async def drop_queued(self, job_type: str, ids: Set[bytes]) -> None:
        """A job that was cancelled while Redis was away is still in its queue."""
        line, key = self._line, QUEUE_PREFIX + job_type
        if await line.ask(line.client.type(key)) != b"zset":
            return
        async for member, _ in line.each(line.client.zscan, key):
            if member.removeprefix(b'{"id":"')[:36] in ids:
                await line.ask(line.client.zrem(key, member))
