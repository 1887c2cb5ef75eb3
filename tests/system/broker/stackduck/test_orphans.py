"""Jobs that a store or broker has lost track of."""

import asyncio
from pathlib import Path

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker
from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck import rust
from tests.system.broker.stackduck.conditions import brokers_alive, degraded, healthy
from tests.system.broker.stackduck.pace import EXPIRING, NO_ORPHANS
from tests.system.broker.stackduck.serving import Servers, admin, deployed
from tests.system.broker.stackduck.workers import at_work
from tq.client.aio.client import AsyncClient
from tq.messages import Retry, TaskRef
from tq.model.ids import from_text, to_text


async def test_lease_with_a_lost_reply_is_requeued_by_its_own_broker(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first = await deployment.broker(NO_ORPHANS)
        [sweeper] = await async_wait_until(lambda: brokers_alive(deployment))
        await deployment.redis.set("tq:stackduck:sweeper", sweeper)  # and for good
        await deployment.broker(NO_ORPHANS)

        async def second() -> list[str]:
            return [each for each in await brokers_alive(deployment) if each != sweeper]

        [taker] = await async_wait_until(second)
        job_id = await rust.enqueue(deployment)
        [(member, _)] = await deployment.queue()
        # What Redis has after it gave out a job and its answer was lost.
        await deployment.redis.zrem("Stackduck:queue:mail", member)
        await deployment.redis.zadd("Stackduck:running", {f"{job_id}:{member}": 9e9})
        await deployment.redis.hset("tq:stackduck:leases", job_id, f"1:9000000000000:{taker}")

        assert (await first.dequeued()).id == job_id


async def test_dead_letter_that_is_retried_while_redis_is_down_runs_once_it_is_back(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker(NO_ORPHANS)
        job_id = await broker.enqueue()
        assert (await broker.dequeued()).id == job_id and await broker.fail(job_id)
        servers.redis.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
            assert isinstance(await broker.ask(Retry(from_text(job_id))), TaskRef)
        finally:
            await asyncio.to_thread(servers.redis.start)
        await async_wait_until(lambda: healthy(broker))

        assert (await broker.dequeued()).id == job_id
        assert await broker.complete(job_id)


async def test_job_that_ended_while_postgres_was_down_is_adopted_as_ended_with_its_result(
    servers: Servers, tmp_path: Path
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker(EXPIRING)
        worker, task = await at_work(broker, "sum")
        servers.postgres.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
            await worker.settle(task, b"3")
            await broker.stop()
        finally:
            await asyncio.to_thread(servers.postgres.start)
        with start_broker(tmp_path, *TCP_ONLY) as native:
            address = await asyncio.to_thread(broker_address, native)
            adopted = await admin(deployment, address, "stackduck", "adopt")
            assert (adopted["history"], adopted["moved"]) == (1, 1)
            async with AsyncClient(address) as client:
                assert await client.wait_for_result(to_text(task.task_id)) == b"3"
