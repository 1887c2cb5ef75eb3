"""A connection that a store closed for idleness is reopened, and is not an outage."""

import pytest

from lab.processes import has_ended
from tests.support.waiting import async_wait_until, wait_until
from tests.system.broker.stackduck.pace import EXPIRING
from tests.system.broker.stackduck.serving import deployed
from tq.broker.stackduck.stores.availability import StoreStatus
from tq.broker.stackduck.stores.postgres_connection import PostgresConnection
from tq.clock import SystemClock

SLOW = EXPIRING._replace(alive_ms=60_000)
ENDED_SESSIONS = "SELECT sessions_fatal FROM pg_stat_database WHERE datname = current_database()"
"""A running total. A list of the open sessions would miss those that end while a slow job still runs."""


async def run_a_job(broker):
    job_id = await broker.enqueue()
    assert (await broker.dequeued()).id == job_id
    assert await broker.complete(job_id)


async def client_ids(redis):
    return {client["id"] for client in await redis.client_list()}


async def test_redis_closes_idle_connections(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker(SLOW)
        await run_a_job(broker)
        before = await client_ids(deployment.redis)

        async def some_closed():
            return len(before - await client_ids(deployment.redis)) >= 3

        await deployment.redis.config_set("timeout", 1)
        try:
            await async_wait_until(some_closed)
        finally:
            await deployment.redis.config_set("timeout", 0)
        await run_a_job(broker)
        assert broker.backend.store_measures().outages == {"redis": 0, "postgres": 0}


async def test_proxy_closes_the_subscription(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker(SLOW)
        await async_wait_until(lambda: deployment.redis.client_kill_filter(_type="pubsub"))
        await async_wait_until(lambda: deployment.redis.client_list("pubsub"))
        assert broker.backend.store_measures().outages["redis"] == 0


@pytest.mark.parametrize("with_redis", [True, False], ids=["redis", "postgres_only"])
async def test_postgres_closes_idle_sessions(servers, with_redis):
    async with deployed(servers, with_redis=with_redis) as deployment:
        [[before]] = await deployment.sql(ENDED_SESSIONS)
        url = deployment.database_url
        deployment.database_url += "?idle_session_timeout=1500"
        broker = await deployment.broker(SLOW)
        deployment.database_url = url
        await run_a_job(broker)

        async def some_closed():
            [[ended]] = await deployment.sql(ENDED_SESSIONS)
            return ended >= before + 3

        await async_wait_until(some_closed)
        await run_a_job(broker)
        assert not any(broker.backend.store_measures().outages.values())


async def test_statement_sent_just_as_postgres_closes_the_session_is_resent(servers):
    async def expire_soon(connection):
        return await connection.fetchval(
            "SELECT pg_backend_pid(), set_config($1, '100', FALSE)", "idle_session_timeout"
        )

    store = StoreStatus("PostgreSQL", SystemClock())
    store.mark_up()
    connection = PostgresConnection(servers.postgres.url, store)
    pid = await connection.run(expire_soon)
    wait_until(lambda: has_ended(pid))  # blocks the event loop, so the close goes unnoticed
    assert await connection.run(expire_soon) != pid
    assert store.outages == 0
    await connection.close()
