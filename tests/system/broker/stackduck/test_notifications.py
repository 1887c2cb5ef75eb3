"""Pub/sub notifications between brokers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.serving import Broker, Deployment, Servers, deployed

NEWS = "tq:stackduck:news"


@asynccontextmanager
async def listening(servers: Servers) -> AsyncIterator[tuple[Deployment, Broker]]:
    """One broker that listens, and nothing said so far."""
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await until_listeners(deployment, 1)
        await deployment.redis.config_resetstat()
        yield deployment, broker


async def until_listeners(deployment: Deployment, number: int) -> None:
    async def are_so_many() -> bool:
        return bool((await deployment.redis.pubsub_numsub(NEWS))[0][1] == number)

    await async_wait_until(are_so_many)


async def said(deployment: Deployment) -> int:
    """Count the published messages."""
    return int((await deployment.redis.info("commandstats")).get("cmdstat_publish", {}).get("calls", 0))


async def work(broker: Broker) -> str:
    """One job comes, runs and ends."""
    job_id = await broker.enqueue()
    assert (await broker.dequeued()).id == job_id
    assert await broker.complete(job_id)
    return job_id


async def test_sole_broker_publishes_nothing(servers: Servers) -> None:
    async with listening(servers) as (deployment, broker):
        await work(broker)
        failed = await broker.enqueue(max_retries=1, delay=1)
        await broker.dequeued()
        assert await broker.fail(failed)
        assert await said(deployment) == 0


async def test_subscribers_are_notified_of_ready_and_finished_jobs(servers: Servers) -> None:
    async with listening(servers) as (deployment, broker), deployment.redis.pubsub() as ear:
        await ear.subscribe(NEWS)
        await until_listeners(deployment, 2)
        job_id = await work(broker)
        heard: list[str] = []

        async def has_ended() -> bool:
            message = await ear.get_message(ignore_subscribe_messages=True, timeout=0.1)
            if message is not None:
                heard.append(message["data"].decode())
            return f"ended {job_id}" in heard

        await async_wait_until(has_ended)
        assert heard[0] == "ready"


@pytest.mark.parametrize("command", ["pubsub|numsub", "pubsub"])
async def test_broker_always_publishes_if_it_cannot_count_subscribers(servers: Servers, command: str) -> None:
    async with listening(servers) as (deployment, broker):
        await deployment.redis.execute_command("ACL", "SETUSER", "default", f"-{command}")
        try:
            await work(broker)
            assert await said(deployment) >= 2
        finally:
            await deployment.redis.execute_command("ACL", "SETUSER", "default", "+@all")
