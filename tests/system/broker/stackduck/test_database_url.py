"""Parameters in the URL for PostgreSQL that work for StackDuck's servers work here."""

import asyncpg
import pytest

from tests.support.logged import logged
from tests.system.broker.stackduck.serving import Deployment, Servers, deployed
from tq.broker.stackduck.stores.availability import StoreStatus, StoreUnavailable
from tq.broker.stackduck.stores.postgres_connection import PostgresConnection
from tq.clock import SystemClock
from tq.messages import GetHealth, Health

UNKNOWN = "channel_binding=require&schema=hunter2&connect_timeout=5&statement-cache-capacity=10"


async def test_unknown_parameters_are_ignored_and_logged_once_without_values(servers: Servers) -> None:
    with logged("warning") as log:
        async with deployed(servers) as deployment:
            there = Deployment(
                deployment.servers,
                deployment.redis_url,
                f"{deployment.database_url}?{UNKNOWN}",
                deployment.redis,
            )
            broker = await there.broker()
            health = await broker.ask(GetHealth())
            assert isinstance(health, Health) and not health.problems
            await broker.complete(await broker.enqueue())
            await broker.stop()
            assert broker.defects == []
    said = log.text
    assert said.count("parameters_left_out") == 1
    assert "channel_binding, connect_timeout, schema, statement-cache-capacity" in said
    assert "hunter2" not in said


@pytest.mark.parametrize(
    ("parameter", "setting", "value"),
    [
        ("statement_timeout=7s", "statement_timeout", "7s"),
        ("application_name=duck", "application_name", "duck"),
        ("options[search_path]=duck", "search_path", "duck"),
        ("options=-c%20search_path%3Dduck", "search_path", "duck"),
        ("shop.tenant=duck", "shop.tenant", "duck"),
        ("ssl-mode=disable", "ssl", "off"),
    ],
)
async def test_settings_in_the_url_are_the_connections(
    servers: Servers, parameter: str, setting: str, value: str
) -> None:
    async def show(connection: asyncpg.Connection) -> object:
        return await connection.fetchval("SELECT current_setting($1)", setting)

    line = PostgresConnection(
        f"{servers.postgres.url}?{parameter}&schema=x", StoreStatus("PostgreSQL", SystemClock())
    )
    assert await line.run(show, is_probe=True) == value
    await line.close()


async def test_setting_that_the_server_refuses_is_an_outage_that_says_so(servers: Servers) -> None:
    async def show(connection: asyncpg.Connection) -> object:
        return await connection.fetchval("SELECT 1")

    line = PostgresConnection(
        f"{servers.postgres.url}?statement_timeout=soon", StoreStatus("PostgreSQL", SystemClock())
    )
    with pytest.raises(StoreUnavailable, match="statement_timeout"):
        await line.run(show, is_probe=True)
    await line.close()
