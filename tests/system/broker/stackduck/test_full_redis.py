"""A Redis at its memory limit stops only pushes."""

import json

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.serving import Servers, deployed
from tq.messages import GetHealth

PAYLOAD = json.dumps("x" * 10_000)


@pytest.mark.parametrize("fraction", [0.7, 0.01], ids=["filled by jobs", "full even when drained"])
async def test_all_jobs_run_once_while_redis_is_full(servers: Servers, fraction: float) -> None:
    async with deployed(servers) as deployment:
        first = await deployment.broker()
        sent = [await first.enqueue(payload=PAYLOAD) for _ in range(80)]
        await first.stop()
        used = (await deployment.redis.info("memory"))["used_memory"]
        await deployment.redis.config_set("maxmemory", int(used * fraction))
        try:
            broker = await deployment.broker()
            sent += [await broker.enqueue(payload=PAYLOAD) for _ in range(20)]

            async def reports_backlog() -> bool:
                health = await broker.ask(GetHealth())
                return health.pending_tasks == len(sent) and "maxmemory" in str(health.problems)

            await async_wait_until(reports_backlog)
            ran = []
            for _ in sent:
                ran.append((await broker.dequeued()).id)
                assert await broker.complete(ran[-1])

            assert sorted(ran) == sorted(sent)
            assert await deployment.running() == await deployment.queue() == []
            assert not await deployment.sql("SELECT id FROM jobs WHERE status <> 'completed'")

            async def is_healthy() -> bool:
                # A slow machine lets the reaper requeue jobs that are being served. A dequeue drops those.
                assert await broker.dequeue() is None
                return (await broker.ask(GetHealth())).status == "healthy"

            await async_wait_until(is_healthy)
            assert broker.backend.store_measures().outages["redis"] == 0
        finally:
            await deployment.redis.config_set("maxmemory", 0)
