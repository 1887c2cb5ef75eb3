"""Outcomes acknowledged during a PostgreSQL outage, kept in Redis until they can be written."""

from collections.abc import AsyncIterator, Sequence
from hashlib import sha1
from typing import NamedTuple, cast

from tq.broker.stackduck.stores import redis_scripts
from tq.broker.stackduck.stores.batching import PAGE, first_batch, weight
from tq.broker.stackduck.stores.redis_connection import RedisClient
from tq.model.ids import to_text


class PendingWrite(NamedTuple):
    """A job's id and JSON as stored in Redis, and its result, if any."""

    key: bytes
    text: bytes
    result: bytes = b""


class PendingWrites:
    """The writes that Redis keeps for PostgreSQL. Async methods raise StoreUnavailable."""

    def __init__(self, redis: RedisClient) -> None:
        self._redis = redis
        self._remove_script = redis.client.register_script(redis_scripts.REMOVE_PENDING)

    async def next_batch(self) -> list[PendingWrite]:
        """Return one batch, which is empty only if nothing is pending."""
        found: list[PendingWrite] = []
        left = PAGE
        async for key, text in self._redis.each(self._redis.client.hscan, redis_scripts.PENDING_WRITES):
            found.append(PendingWrite(key, text))
            left -= weight(len(text))
            if left <= 0:
                break
        return await self._with_results(found) if found else []

    async def _with_results(self, found: Sequence[PendingWrite]) -> list[PendingWrite]:
        """Load the results for as many of the writes as fit one batch."""
        pipe = self._redis.client.pipeline(transaction=False)
        for write in found:
            pipe.hstrlen(redis_scripts.PENDING_RESULTS, write.key)
        sized = list(zip(found, await self._redis.ask(pipe.execute()), strict=True))
        next_batch = [write for write, _ in first_batch(sized, lambda one: weight(len(one[0].text) + one[1]))]
        keys = [write.key for write in next_batch]
        results = await self._redis.ask(self._redis.client.hmget(redis_scripts.PENDING_RESULTS, keys))
        return [
            write._replace(result=result or b"") for write, result in zip(next_batch, results, strict=True)
        ]

    async def each(self) -> AsyncIterator[bytes]:
        """Yield the JSON of every pending job."""
        async for _, text in self._redis.each(self._redis.client.hscan, redis_scripts.PENDING_WRITES):
            yield text

    async def of(self, job_id: bytes) -> list[PendingWrite]:
        """Return the job's pending write, as a list of zero or one."""
        key = to_text(job_id)
        text = await self._redis.ask(self._redis.client.hget(redis_scripts.PENDING_WRITES, key))
        return [] if text is None else [PendingWrite(key.encode(), text, await self.result_of(job_id))]

    async def result_of(self, job_id: bytes) -> bytes:
        """Return the pending result, or empty bytes."""
        found = await self._redis.ask(self._redis.client.hget(redis_scripts.PENDING_RESULTS, to_text(job_id)))
        return cast("bytes | None", found) or b""

    async def among(self, ids: Sequence[bytes]) -> set[bytes]:
        """Return the ids that have a pending write."""
        pipe = self._redis.client.pipeline(transaction=False)
        for job_id in ids:
            pipe.hexists(redis_scripts.PENDING_WRITES, to_text(job_id))
        found = await self._redis.ask(pipe.execute()) if ids else ()
        return {job_id for job_id, is_pending_write in zip(ids, found, strict=True) if is_pending_write}

    async def remove(self, writes: Sequence[PendingWrite]) -> None:
        """Remove writes that reached PostgreSQL, unless they have changed since."""
        args = [part for write in writes for part in (write.key, _sum(write.text))]
        await self._redis.ask(
            self._remove_script(keys=[redis_scripts.PENDING_WRITES, redis_scripts.PENDING_RESULTS], args=args)
        )


def _sum(text: bytes) -> str:
    return sha1(text, usedforsecurity=False).hexdigest()
