"""Conditions of brokers and their stores, for tests to wait on."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.serving import Broker, Deployment, Servers
from tq.messages import GetHealth, Health, ListWorkers, Workers


async def health(broker: Broker) -> Health:
    found = await broker.ask(GetHealth())
    assert isinstance(found, Health)
    return found


async def degraded(broker: Broker) -> bool:
    return (await health(broker)).status == "degraded"


async def healthy(broker: Broker) -> bool:
    return (await health(broker)).status == "healthy"


async def has_none(broker: Broker) -> bool:
    """Its grace there is over."""
    found = await broker.ask(ListWorkers())
    assert isinstance(found, Workers)
    return not found.workers


async def brokers_alive(deployment: Deployment) -> list[str]:
    """Their ids in Redis."""
    return [
        key.decode().rpartition(":")[2] async for key in deployment.redis.scan_iter("tq:stackduck:broker:*")
    ]


async def until_redis_has(deployment: Deployment, *, queued=(), running=()) -> None:
    async def has() -> bool:
        return (
            sorted(member[7:43] for member, _ in await deployment.queue()),
            sorted(member[:36] for member, _ in await deployment.running()),
        ) == (sorted(queued), sorted(running))

    await async_wait_until(has)


@asynccontextmanager
async def redis_outage(servers: Servers, broker: Broker) -> AsyncIterator[None]:
    servers.redis.kill()
    try:
        await async_wait_until(lambda: degraded(broker))
        yield
    finally:
        await asyncio.to_thread(servers.redis.start)
    await async_wait_until(lambda: healthy(broker))
