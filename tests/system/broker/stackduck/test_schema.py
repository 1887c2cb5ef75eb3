"""A database that tq cannot migrate stops the start with exit code 2 and a remedy that works."""

import asyncio

import asyncpg
import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.conditions import healthy
from tests.system.broker.stackduck.pace import PACE
from tests.system.broker.stackduck.serving import DATABASE, deployed
from tq.broker.lifecycle import CannotStart
from tq.broker.stackduck.stores.schema import MIGRATIONS
from tq.messages import GetHealth

FIRST, SECOND = (each[3] for each in MIGRATIONS)


async def execute(url, script):
    connection = await asyncpg.connect(url)
    try:
        await connection.execute(script)
    finally:
        await connection.close()


@pytest.fixture(autouse=True)
async def _drop_database(servers):
    """These tests change the system catalog, which emptying the database does not undo."""
    yield
    await execute(servers.postgres.url, f"DROP DATABASE IF EXISTS {DATABASE} WITH (FORCE)")


async def refusal(deployment):
    with pytest.raises(CannotStart) as caught:
        await deployment.broker()
    assert caught.value.exit_code == 2
    return str(caught.value)


@pytest.mark.parametrize(
    ("setup", "cause"),
    [
        pytest.param(FIRST + SECOND, "without being recorded", id="both files applied by psql"),
        pytest.param(FIRST, "without being recorded", id="one file applied by psql"),
        pytest.param(
            "ALTER FUNCTION pg_catalog.gen_random_uuid RENAME TO hidden",
            "before PostgreSQL 13",
            id="no gen_random_uuid",
        ),
    ],
)
async def test_the_statement_in_the_message_repairs_the_database(servers, setup, cause):
    async with deployed(servers) as deployment:
        await execute(deployment.database_url, setup)
        text = await refusal(deployment)
        assert cause in text
        await execute(deployment.database_url, text.partition("run: ")[2])
        broker = await deployment.broker()
        assert await broker.complete(await broker.enqueue())
        ledger = await deployment.sql("SELECT encode(checksum, 'hex') FROM _sqlx_migrations ORDER BY version")
        assert [row[0] for row in ledger] == [each[2] for each in MIGRATIONS]


@pytest.mark.parametrize(
    ("setup", "cause"),
    [
        ("CREATE TABLE jobs (id BIGINT, queue TEXT)", "not StackDuck's: it lacks completed_at"),
        (
            "CREATE TABLE other (n INT); CREATE INDEX idx_jobs_status ON other (n)",
            '"idx_jobs_status" already',
        ),
        ("DROP SCHEMA public", "create the schema"),
    ],
)
async def test_a_database_of_another_application_is_explained(servers, setup, cause):
    async with deployed(servers) as deployment:
        await execute(deployment.database_url, setup)
        assert cause in await refusal(deployment)


async def test_queue_index_on_a_table_of_another_owner_is_explained(servers):
    async with deployed(servers) as deployment:
        await (await deployment.broker()).stop()
        owner_url, user = deployment.database_url, "u" + deployment.database_url.rpartition("/")[2]
        grants = f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}; GRANT ALL ON SCHEMA public TO {user}"
        await execute(owner_url, f"CREATE ROLE {user} LOGIN; {grants}")
        deployment.redis_url, deployment.database_url = None, owner_url.replace("//tq@", f"//{user}@")
        await execute(owner_url, (await refusal(deployment)).partition("run: ")[2])
        broker = await deployment.broker()
        assert await broker.enqueue() == (await broker.dequeued()).id


async def test_a_problem_found_after_an_outage_is_in_the_health_report_until_it_is_fixed(servers):
    async with deployed(servers) as deployment:
        await execute(deployment.database_url, "CREATE TABLE jobs (id BIGINT)")
        servers.postgres.kill()
        try:
            broker = await deployment.broker(PACE)
        finally:
            await asyncio.to_thread(servers.postgres.start)

        async def is_reported():
            return "not StackDuck's" in "".join((await broker.ask(GetHealth())).problems)

        await async_wait_until(is_reported)
        await deployment.sql("DROP TABLE jobs")
        await async_wait_until(lambda: healthy(broker))
