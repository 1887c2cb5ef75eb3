"""Store outages in /health."""

import asyncio

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.pace import PACE
from tests.system.broker.stackduck.serving import Broker, Servers, deployed
from tq.messages import GetHealth, Health


async def problems(broker: Broker) -> tuple[str, ...]:
    found = await broker.ask(GetHealth())
    assert isinstance(found, Health)
    assert found.status == ("degraded" if found.problems else "healthy")
    return found.problems


async def takes_tasks(broker: Broker) -> bool:
    found = await broker.ask(GetHealth())
    assert isinstance(found, Health)
    return found.takes_tasks


async def test_broker_without_work_notices_that_postgres_is_down(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        # The reaper also queries PostgreSQL, but rarely and on only one broker.
        broker = await deployment.broker(PACE._replace(orphan_ms=3_600_000))
        servers.postgres.kill()
        try:
            await async_wait_until(lambda: problems(broker))
            assert not await takes_tasks(broker)
        finally:
            await asyncio.to_thread(servers.postgres.start)

        async def well() -> bool:
            return not await problems(broker)

        await async_wait_until(well)


async def test_health_promises_no_fallback_when_both_stores_are_down(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        servers.redis.kill()
        try:
            await async_wait_until(lambda: problems(broker))
            assert await takes_tasks(broker)
            servers.postgres.kill()

            async def both() -> bool:
                return len(await problems(broker)) == 2

            await async_wait_until(both)
            rows, queue = await problems(broker)
            assert rows.endswith("new tasks are refused, results as well")
            assert "Redis is unavailable, for " in queue and "memory" not in queue
        finally:
            await asyncio.to_thread(servers.postgres.start)
            await asyncio.to_thread(servers.redis.start)
