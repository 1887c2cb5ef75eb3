"""What Redis still has of jobs that have ended. It goes before their rows do: without a row it passes for a job."""

from __future__ import annotations

import re
from collections.abc import Mapping, Set

from tq.broker.stackduck.model.stored import DLQ_PREFIX, QUEUE_PREFIX, parse_time
from tq.broker.stackduck.stores import redis_scripts
from tq.broker.stackduck.stores.batching import PAGE, PAGE_BYTES
from tq.broker.stackduck.stores.redis_connection import RedisLine

_FAILED_AT = re.compile(rb'"failed_at":"([^"]*)"')
_JOB_ID = re.compile(rb'"job_id":"([^"]*)"')
"""The first in a dead letter is its own: the payload comes after it."""


class Remains:
    """Raises StoreAway wherever it awaits. Ids are in their usual form, as Redis has them."""

    def __init__(self, line: RedisLine) -> None:
        self._line = line
        self._some = line.client.register_script(redis_scripts.SOME)

    async def drop_queued(self, job_type: str, ids: Set[bytes]) -> None:
        """A job that was cancelled while Redis was away is still in its queue."""
        line, key = self._line, QUEUE_PREFIX + job_type
        if await line.ask(line.client.type(key)) != b"zset":
            return
        async for member, _ in line.each(line.client.zscan, key):
            if member.removeprefix(b'{"id":"')[:36] in ids:
                await line.ask(line.client.zrem(key, member))

    async def letters(self, job_type: str, start: int, *, oldest_first: bool = False) -> list[bytes]:
        """Some entries of a dead-letter list, newest first; none only when there are no more."""
        args = ["", "back" if oldest_first else "", start, PAGE, PAGE_BYTES]
        return list(await self._line.ask(self._some(keys=[DLQ_PREFIX + job_type], args=args)))

    async def drop_letters(self, job_type: str, ended_us: Mapping[bytes, int | None]) -> None:
        """A job has one for each time it was given up, however it ended at last.

        ended_us: job id -> when that was. The list is read from its old end, until each job's letter of that time is found.
        """
        line, key = self._line, DLQ_PREFIX + job_type
        if await line.ask(line.client.type(key)) != b"list":
            return
        sought, kept = set(ended_us), b""
        start, length = 0, await line.ask(line.client.llen(key))
        while sought:
            page = await self.letters(job_type, start, oldest_first=True)
            if start and await line.ask(line.client.lindex(key, -start)) != kept:
                start = 0  # somebody else has taken letters out, and unread ones have moved behind `start`
                continue
            if not page:
                return
            pipe = line.client.pipeline(transaction=False)
            for entry in page:
                if (found := _JOB_ID.search(entry)) and found[1] in ended_us:
                    pipe.lrem(key, -1 if 2 * start < length else 1, entry)  # from the nearer end
                    if _is_last(entry, ended_us[found[1]]):
                        sought.discard(found[1])
                else:
                    kept = entry
            dropped = len(await line.ask(pipe.execute()))
            start, length = start + len(page) - dropped, length - dropped


def _is_last(letter: bytes, ended_us: int | None) -> bool:
    found = _FAILED_AT.search(letter)
    try:
        return found is not None and ended_us is not None and parse_time(found[1].decode()) >= ended_us
    except ValueError:
        return False
