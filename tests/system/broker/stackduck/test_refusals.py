"""Stores that are reachable but refuse writes, a user or a key."""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import asyncpg
import pytest
from redis.exceptions import ResponseError

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck import rust
from tests.system.broker.stackduck.conditions import until_redis_has
from tests.system.broker.stackduck.serving import Broker, Deployment, Servers, deployed
from tq.messages import GetHealth, Health


async def problems(broker: Broker) -> str:
    found = await broker.ask(GetHealth())
    assert isinstance(found, Health)
    return "; ".join(found.problems)


async def is_healthy(broker: Broker) -> bool:
    return not await problems(broker)


@asynccontextmanager
async def without_replicas(deployment: Deployment) -> AsyncIterator[None]:
    await deployment.redis.config_set("min-replicas-to-write", 1)
    try:
        yield
    finally:
        await deployment.redis.config_set("min-replicas-to-write", 0)


@asynccontextmanager
async def without_snapshots(deployment: Deployment) -> AsyncIterator[None]:
    """Redis cannot write its snapshot, and takes no writes until it can."""
    place = deployment.servers.redis.directory / "dump.rdb"
    (place / "in the way").mkdir(parents=True)

    async def saves(word: str) -> bool:
        found = await deployment.redis.info("persistence")
        return bool(found["rdb_last_bgsave_status"] == word and not found["rdb_bgsave_in_progress"])

    await deployment.redis.config_set("save", "3600 1000000")
    await deployment.redis.bgsave()
    await async_wait_until(lambda: saves("err"))
    try:
        yield
    finally:
        shutil.rmtree(place)
        await deployment.redis.config_set("save", "")
        await deployment.redis.bgsave()
        await async_wait_until(lambda: saves("ok"))
        place.unlink()


Refusing = Callable[[Deployment], AbstractAsyncContextManager[None]]
REFUSALS = pytest.mark.parametrize(
    ("refusing", "word"), [(without_replicas, "NOREPLICAS"), (without_snapshots, "MISCONF")]
)


@REFUSALS
async def test_redis_that_takes_no_writes_is_down_until_it_does(
    servers: Servers, refusing: Refusing, word: str
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        held, waiting = await broker.enqueue(), await broker.enqueue()
        assert (await broker.dequeued()).id == held
        async with refusing(deployment):
            with pytest.raises(ResponseError, match=word):
                await deployment.redis.set("x", 1)
            new = await broker.enqueue()
            assert await broker.complete(held)
            assert await deployment.status(held) == "completed"
            assert (await broker.dequeued()).id == waiting, "it is served from PostgreSQL"
            assert word in await problems(broker)
        await async_wait_until(lambda: is_healthy(broker))
        assert await broker.complete(waiting)
        assert (await broker.dequeued()).id == new
        await until_redis_has(deployment, running=[new])


@REFUSALS
async def test_broker_starts_while_redis_takes_no_writes(
    servers: Servers, refusing: Refusing, word: str
) -> None:
    async with deployed(servers) as deployment:
        async with refusing(deployment):
            broker = await deployment.broker()
            assert word in await problems(broker)
            job_id = await broker.enqueue()
        await async_wait_until(lambda: is_healthy(broker))
        assert (await broker.dequeued()).id == job_id


async def test_missing_redis_permission_is_an_outage_that_says_what_to_grant(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        await deployment.redis.acl_setuser(
            "duck", enabled=True, reset=True, passwords=["+pw"], keys=["Stackduck:*"], commands=["+@all"]
        )
        deployment.redis_url = deployment.redis_url.replace("redis://", "redis://duck:pw@")
        broker = await deployment.broker()
        assert "NOPERM" in await problems(broker)
        assert "~tq:stackduck:*" in await problems(broker)

        # Without the channel brokers hear nothing of each other, and look for themselves.
        await deployment.redis.acl_setuser("duck", enabled=True, keys=["tq:stackduck:*"])
        await async_wait_until(lambda: is_healthy(broker))
        job_id = await broker.enqueue()
        assert (await broker.dequeued()).id == job_id
        assert await broker.complete(job_id)
        assert await is_healthy(broker)


async def test_missing_postgres_privilege_is_an_outage_that_says_what_to_grant(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        await (await deployment.broker()).stop()  # has made the tables
        deployment.brokers.clear()
        await deployment.sql("DROP ROLE IF EXISTS low")
        await deployment.sql("CREATE ROLE low LOGIN")
        await deployment.sql("ALTER TABLE tq_results RENAME TO another")
        owner, deployment.database_url = (
            deployment.database_url,
            deployment.database_url.replace("tq@", "low@"),
        )
        broker = await deployment.broker()
        deployment.database_url = owner
        try:
            assert "CREATE on the schema" in await problems(broker)
            await deployment.sql("ALTER TABLE another RENAME TO tq_results")
            await deployment.sql("GRANT SELECT ON jobs, _sqlx_migrations TO low")

            async def says_which() -> bool:
                return "INSERT on jobs" in await problems(broker)

            await async_wait_until(says_which)
            await deployment.sql("GRANT SELECT, INSERT, UPDATE, DELETE ON jobs, tq_results TO low")
            await async_wait_until(lambda: is_healthy(broker))
            job_id = await broker.enqueue()
            assert (await broker.dequeued()).id == job_id
            assert await broker.complete(job_id)
        finally:
            await deployment.sql("DROP OWNED BY low")


async def test_postgres_that_is_read_only_is_down_until_it_is_not(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        await (await deployment.broker()).stop()  # has made the tables
        deployment.brokers.clear()
        name = deployment.database_url.rpartition("/")[2]
        await deployment.sql(f"ALTER DATABASE {name} SET default_transaction_read_only = on")
        broker = await deployment.broker()
        assert "read-only" in await problems(broker)

        connection = await asyncpg.connect(deployment.servers.postgres.url)
        await connection.execute(f"ALTER DATABASE {name} RESET default_transaction_read_only")
        await connection.close()
        await async_wait_until(lambda: is_healthy(broker))
        assert await broker.enqueue()


# ---------------------------------------------------------------- one key


async def test_types_whose_dead_letters_collide_fail_as_others_do(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        for job_type in ("x", "x:count"):
            failed = await broker.enqueue(job_type=job_type)
            await broker.dequeued(job_type)
            others = [await broker.enqueue() for _ in range(5)]
            for _ in others:
                await broker.dequeued()
            ends = await asyncio.gather(broker.fail(failed), *map(broker.complete, others))
            assert all(ends)
            assert await deployment.status(failed) == "failed"
        assert (await deployment.running(), await deployment.redis.hlen("tq:stackduck:leases")) == ([], 0)
        assert await deployment.redis.llen("Stackduck:dlq:x") == 1
        [entry] = await deployment.redis.lrange("tq:stackduck:aside", 0, -1)
        found = json.loads(entry)
        assert found["from"] == "Stackduck:dlq:x:count" and failed in found["member"]


async def test_queue_key_of_the_wrong_type_blocks_only_its_job_type(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        key = "Stackduck:queue:odd"
        await deployment.redis.set(key, "x")
        both = broker.client.consume("odd", "mail")
        # A StackDuck server's jobs need upkeep before they are due.
        odd, job_id = await broker.enqueue(job_type="odd"), await rust.enqueue(deployment)
        assert (await both.read()).job.id == job_id
        assert (await deployment.redis.get(key), await deployment.status(odd)) == (b"x", "Queued")

        await deployment.redis.delete(key)
        assert (await both.read()).job.id == odd
        both.cancel()
