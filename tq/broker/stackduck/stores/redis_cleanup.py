"""Removes finished jobs from Redis before their rows are deleted; without a row, they would run again."""

import re
from collections.abc import Mapping, Set

from tq.broker.stackduck.model.stored import DLQ_PREFIX, QUEUE_PREFIX, parse_time
from tq.broker.stackduck.stores import redis_scripts
from tq.broker.stackduck.stores.batching import PAGE, PAGE_BYTES
from tq.broker.stackduck.stores.redis_connection import RedisClient

_FAILED_AT = re.compile(rb'"failed_at":"([^"]*)"')
_JOB_ID = re.compile(rb'"job_id":"([^"]*)"')
"""Matches a job id. The first match is the dead letter's own, because the payload comes later."""


class RedisCleanup:
    """Removes finished jobs and their dead letters from Redis.

    Ids are UUID text, as in Redis. Async methods raise StoreUnavailable.
    """

    def __init__(self, redis: RedisClient) -> None:
        self._redis = redis
        self._read_page = redis.client.register_script(redis_scripts.READ_PAGE)

    async def drop_queued(self, job_type: str, ids: Set[bytes]) -> None:
        """Remove jobs that stayed queued because they were cancelled or ran during a Redis outage."""
        redis, key = self._redis, QUEUE_PREFIX + job_type
        if await redis.ask(redis.client.type(key)) != b"zset":
            return
        async for member, _ in redis.each(redis.client.zscan, key):
            if member.removeprefix(b'{"id":"')[:36] in ids:
                await redis.ask(redis.client.zrem(key, member))

    async def letters(self, job_type: str, start: int, *, oldest_first: bool = False) -> list[bytes]:
        """Return a batch of dead letters, by default newest first. Empty only at the end of the list."""
        args = ["", "back" if oldest_first else "", start, PAGE, PAGE_BYTES]
        return list(await self._redis.ask(self._read_page(keys=[DLQ_PREFIX + job_type], args=args)))

    async def drop_letters(self, job_type: str, ended_us: Mapping[bytes, int | None]) -> None:
        """Remove every dead letter of these jobs; a retried job can have several.

        `ended_us` maps each id to its finish time. The scan runs oldest first until each job's last entry.
        """
        redis, key = self._redis, DLQ_PREFIX + job_type
        if await redis.ask(redis.client.type(key)) != b"list":
            return
        sought, kept = set(ended_us), b""
        start, length = 0, await redis.ask(redis.client.llen(key))
        while sought:
            page = await self.letters(job_type, start, oldest_first=True)
            if start and await redis.ask(redis.client.lindex(key, -start)) != kept:
                start = 0  # a concurrent removal shifted unread entries, so restart
                continue
            if not page:
                return
            pipe = redis.client.pipeline(transaction=False)
            for entry in page:
                if (found := _JOB_ID.search(entry)) and found[1] in ended_us:
                    pipe.lrem(key, -1 if 2 * start < length else 1, entry)  # from the nearer end
                    if _is_last(entry, ended_us[found[1]]):
                        sought.discard(found[1])
                else:
                    kept = entry
            dropped = len(await redis.ask(pipe.execute()))
            start, length = start + len(page) - dropped, length - dropped


def _is_last(letter: bytes, ended_us: int | None) -> bool:
    found = _FAILED_AT.search(letter)
    try:
        return found is not None and ended_us is not None and parse_time(found[1].decode()) >= ended_us
    except ValueError:
        return False
