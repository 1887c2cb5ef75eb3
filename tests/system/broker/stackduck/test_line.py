"""A connection to PostgreSQL that is thrown away while a statement is on its way."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from lab.servers import PostgresServer
from tests.system.broker.stackduck.serving import Servers, run
from tq.broker.stackduck.stores.availability import Store, StoreAway, StoreCut
from tq.broker.stackduck.stores.postgres_connection import Line
from tq.clock import SystemClock


def line_to(postgres: PostgresServer) -> tuple[Line, Store]:
    store = Store("PostgreSQL", SystemClock())
    store.back()
    return Line(postgres.url, store), store


async def one(connection: Any) -> int:
    return int(await connection.fetchval("SELECT 1"))


def test_connection_that_goes_between_the_steps_of_a_statement_is_an_outage_and_no_defect(
    servers: Servers,
) -> None:
    async def scenario() -> None:
        line, store = line_to(servers.postgres)

        async def next_step(connection: Any) -> None:
            assert await one(connection) == 1
            store.gone(ConnectionResetError("another line noticed it"))
            # What `fetch` does once its statement is prepared.
            await connection._protocol.bind_execute()

        with pytest.raises(StoreCut):
            await line.run(next_step)
        assert await line.run(one, is_probe=True) == 1
        await line.close()

    run(scenario())


def test_statement_whose_turn_comes_during_an_outage_does_not_wait_for_it_anew(servers: Servers) -> None:
    async def scenario() -> None:
        line, store = line_to(servers.postgres)
        begun = asyncio.Event()

        async def lasting(connection: Any) -> None:
            begun.set()
            await connection.execute("SELECT pg_sleep(1000)")

        first, second = asyncio.ensure_future(line.run(lasting)), asyncio.ensure_future(line.run(one))
        await begun.wait()
        store.gone(ConnectionResetError("another line noticed it"))

        with pytest.raises(StoreCut):
            await first
        with pytest.raises(StoreAway):
            await second
        await line.close()

    run(scenario())


def test_defect_of_ours_stays_one(servers: Servers) -> None:
    async def scenario() -> None:
        line, _ = line_to(servers.postgres)

        async def defective(connection: Any) -> None:
            await connection.no_such_method()

        with pytest.raises(AttributeError):
            await line.run(defective)
        await line.close()

    run(scenario())


def test_cancelled_statement_leaves_nothing_behind(servers: Servers) -> None:
    async def scenario() -> None:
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

    run(scenario())
