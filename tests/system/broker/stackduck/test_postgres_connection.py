"""A PostgreSQL connection that is discarded mid-statement."""

import asyncio
from typing import Any

import pytest

from lab.servers import PostgresServer
from tests.system.broker.stackduck.serving import Servers
from tq.broker.stackduck.stores.availability import StoreInterrupted, StoreStatus, StoreUnavailable
from tq.broker.stackduck.stores.postgres_connection import PostgresConnection
from tq.clock import SystemClock


def line_to(postgres: PostgresServer) -> tuple[PostgresConnection, StoreStatus]:
    store = StoreStatus("PostgreSQL", SystemClock())
    store.mark_up()
    return PostgresConnection(postgres.url, store), store


async def one(connection: Any) -> int:
    return int(await connection.fetchval("SELECT 1"))


async def test_connection_lost_between_statement_steps_is_an_outage(servers: Servers) -> None:
    line, store = line_to(servers.postgres)

    async def next_step(connection: Any) -> None:
        assert await one(connection) == 1
        store.mark_down(ConnectionResetError("another line noticed it"))
        # What `fetch` does once its statement is prepared.
        await connection._protocol.bind_execute()

    with pytest.raises(StoreInterrupted):
        await line.run(next_step)
    assert await line.run(one, is_probe=True) == 1
    await line.close()


async def test_queued_statement_fails_fast_during_an_outage(servers: Servers) -> None:
    line, store = line_to(servers.postgres)
    begun = asyncio.Event()

    async def lasting(connection: Any) -> None:
        begun.set()
        await connection.execute("SELECT pg_sleep(1000)")

    first, second = asyncio.ensure_future(line.run(lasting)), asyncio.ensure_future(line.run(one))
    await begun.wait()
    store.mark_down(ConnectionResetError("another line noticed it"))

    with pytest.raises(StoreInterrupted):
        await first
    with pytest.raises(StoreUnavailable):
        await second
    await line.close()


async def test_programming_error_is_not_reported_as_an_outage(servers: Servers) -> None:
    line, _ = line_to(servers.postgres)

    async def defective(connection: Any) -> None:
        await connection.no_such_method()

    with pytest.raises(AttributeError):
        await line.run(defective)
    await line.close()


async def test_cancelled_statement_leaves_nothing_behind(servers: Servers) -> None:
    line, _ = line_to(servers.postgres)
    begun = asyncio.Event()

    async def lasting(connection: Any) -> None:
        begun.set()
        await connection.execute("SELECT pg_sleep(1000)")

    before = asyncio.all_tasks()
    running = asyncio.ensure_future(line.run(lasting))
    await begun.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert asyncio.all_tasks() == before
    assert await line.run(one) == 1
    await line.close()
