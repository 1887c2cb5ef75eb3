"""Jobs queued in memory reach Redis even if it recovers mid-operation."""

import asyncio

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.conditions import degraded, healthy
from tests.system.broker.stackduck.cutting import cutter
from tests.system.broker.stackduck.pace import EXPIRING, NO_ORPHANS
from tests.system.broker.stackduck.serving import Servers, deployed
from tq.broker.stackduck.stores.redis_queue import PUSH
from tq.model.ids import from_text


async def test_job_that_redis_missed_while_it_was_being_looked_at_gets_into_its_queue(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment, cutter(servers.redis.port) as way:
        deployment.redis_url = deployment.redis_url.replace(str(servers.redis.port), str(way.port))
        broker = await deployment.broker(NO_ORPHANS)
        missed = asyncio.Event()

        async def miss_a_job() -> None:
            way.mark, way.before, way.reaches = PUSH.name, None, False
            await broker.enqueue()
            await async_wait_until(lambda: degraded(broker))
            way.mark = b""
            missed.set()

        way.mark, way.before = b"tq:stackduck:broker:", miss_a_job
        await missed.wait()

        await async_wait_until(deployment.queue)


@pytest.mark.parametrize("is_marked", [False, True], ids=["not-marked", "marked"])
async def test_job_that_goes_back_into_memory_when_redis_is_there_again_gets_into_its_queue(
    servers: Servers, is_marked: bool
) -> None:
    async with deployed(servers) as deployment, cutter(servers.postgres.port) as way:
        deployment.database_url = deployment.database_url.replace(str(servers.postgres.port), str(way.port))
        broker = await deployment.broker(NO_ORPHANS)
        servers.redis.kill()
        await async_wait_until(lambda: degraded(broker))

        async def redis_returns() -> None:
            way.mark = b""
            await asyncio.to_thread(servers.redis.start)
            await async_wait_until(lambda: healthy(broker))

        way.mark, way.done, way.reaches = b"SET status = 'running'", redis_returns, is_marked
        job_id = await broker.enqueue()

        assert (await broker.dequeued()).id == job_id
        assert way.cuts == 1, "it was not marked, as far as the broker knows"
        assert await broker.complete(job_id)


async def test_job_from_memory_runs_though_the_answer_that_it_was_marked_is_lost(servers: Servers) -> None:
    async with deployed(servers) as deployment, cutter(servers.postgres.port) as way:
        deployment.database_url = deployment.database_url.replace(str(servers.postgres.port), str(way.port))
        broker = await deployment.broker(NO_ORPHANS._replace(alive_ms=EXPIRING.alive_ms))
        # The first time a statement is sent by itself, and its values follow.
        before = await broker.enqueue()
        assert (await broker.dequeued()).id == before and await broker.complete(before)
        servers.redis.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
            job_id = await broker.enqueue()

            async def is_marked() -> bool:
                return await deployment.status(job_id) == "running"

            async def marked() -> None:
                way.mark = b""
                await async_wait_until(is_marked)

            way.mark, way.done = from_text(job_id), marked
            assert (await broker.dequeued()).id == job_id
            assert way.cuts == 1
            assert await broker.complete(job_id)
        finally:
            await asyncio.to_thread(servers.redis.start)
