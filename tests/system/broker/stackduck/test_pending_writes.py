"""Pending writes in Redis."""

import pytest

from tests.system.broker.stackduck.cutting import cutter
from tests.system.broker.stackduck.serving import Servers, deployed
from tq.broker.stackduck.stores.availability import StoreStatus
from tq.broker.stackduck.stores.batching import PAGE_BYTES
from tq.broker.stackduck.stores.pending_writes import PendingWrite
from tq.broker.stackduck.stores.redis_queue import RedisQueue
from tq.clock import SystemClock
from tq.model.ids import new_id, to_text

PENDING_WRITES = "tq:stackduck:owed"


async def connected(redis_url: str) -> RedisQueue:
    redis = RedisQueue(redis_url, StoreStatus("Redis", SystemClock()), broker="one", alive_ms=60_000)
    await redis.probe()
    return redis


@pytest.mark.parametrize("step", [1, 2])
async def test_newer_pending_write_survives_removal_of_an_older_one(servers: Servers, step: int) -> None:
    async with deployed(servers) as deployment, cutter(servers.redis.port) as way:
        redis = await connected(deployment.redis_url.replace(str(servers.redis.port), str(way.port)))
        job_id = new_id()
        await deployment.redis.hset(PENDING_WRITES, to_text(job_id), "older")
        steps = 0

        async def write_newer() -> None:
            nonlocal steps
            steps += 1
            if steps == step:
                await deployment.redis.hset(PENDING_WRITES, to_text(job_id), "newer")

        way.mark, way.before = to_text(job_id).encode(), write_newer
        await redis.pending_writes.remove([PendingWrite(to_text(job_id).encode(), b"older")])
        await redis.close()
        assert await deployment.redis.hget(PENDING_WRITES, to_text(job_id)) == (
            b"newer" if steps >= step else None
        )


async def test_large_results_are_read_some_at_a_time(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        redis = await connected(deployment.redis_url)
        ids = {to_text(new_id()).encode() for _ in range(3)}
        for key in ids:
            await deployment.redis.hset(PENDING_WRITES, key, "a job")
            await deployment.redis.hset("tq:stackduck:owed_results", key, b"x" * (PAGE_BYTES // 2 + 1))
        for left in (3, 2, 1):
            [debt] = await redis.pending_writes.next_batch()
            assert len(debt.result) > PAGE_BYTES // 2
            assert await deployment.redis.hlen(PENDING_WRITES) == left
            await redis.pending_writes.remove([debt])
        assert await redis.pending_writes.next_batch() == []
        assert not await deployment.redis.exists("tq:stackduck:owed_results")
        await redis.close()
