"""Guarantees during and after a store outage."""

import asyncio
import json

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.conditions import degraded, health, healthy, until_redis_has
from tests.system.broker.stackduck.cutting import cutter
from tests.system.broker.stackduck.pace import PACE
from tests.system.broker.stackduck.serving import Servers, deployed
from tq.broker.stackduck.stores.redis_queue import HOLD
from tq.proto import stackduck_pb2 as duck


async def test_jobs_that_come_while_redis_is_down_are_kept_worked_on_and_requeued_once(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        before = await broker.enqueue(payload='"before"')
        assert len(await deployment.queue()) == 1, "the job is in Redis once the reply has arrived"
        servers.redis.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
            assert "Redis is unavailable" in (await health(broker)).problems[0]
            ids = [await broker.enqueue() for _ in range(5)]
            assert [await deployment.status(job_id) for job_id in ids] == ["Queued"] * 5
            assert broker.backend.store_measures().in_memory == 5
            done, failed = [(await broker.dequeued()).id for _ in range(2)]
            assert done == before
            assert await broker.complete(done)
            assert await deployment.status(done) == "completed"
        finally:
            await asyncio.to_thread(servers.redis.start)

        async def put_back() -> bool:
            return len(await deployment.queue()) == 4 and before not in str(await deployment.queue())

        await async_wait_until(lambda: healthy(broker))
        await async_wait_until(put_back)
        assert [member[:37] for member, _ in await deployment.running()] == [f"{failed}:"], (
            "its lease is known now"
        )
        assert await broker.complete(failed)
        found = sorted([(await broker.dequeued()).id for _ in range(4)])
        assert found == sorted(each for each in ids if each != failed)
        for job_id in found:
            assert await broker.complete(job_id)
        assert (await broker.dequeue(), await deployment.queue(), await deployment.running()) == (
            None,
            [],
            [],
        )


async def test_stale_connections_do_not_cause_a_second_outage(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()

        async def work() -> None:
            await broker.enqueue()
            assert await broker.complete((await broker.dequeued()).id)

        await work()
        servers.redis.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
        finally:
            await asyncio.to_thread(servers.redis.start)
        await async_wait_until(lambda: healthy(broker))
        for _ in range(3):
            await work()
        assert broker.backend.store_measures().outages["redis"] == 1


async def test_enqueue_waits_for_postgres_and_not_for_an_answer_of_redis(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        first = await broker.enqueue()
        assert len(await deployment.queue()) == 1, "Redis has answered"
        servers.redis.pause()
        try:
            second = await broker.enqueue()
            assert await deployment.status(second) == "Queued"
            assert await healthy(broker), "nobody has found out yet that Redis is silent"
        finally:
            servers.redis.resume()
        found = {(await broker.dequeued()).id for _ in range(2)}
        assert found == {first, second}


async def test_outcome_that_redis_missed_is_reported_when_it_is_back(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        done, failed = await broker.enqueue(), await broker.enqueue(max_retries=1, delay=1)
        assert {(await broker.dequeued()).id for _ in range(2)} == {done, failed}
        servers.redis.kill()
        try:
            assert await broker.complete(done)
            assert await broker.fail(failed)
            assert (await deployment.status(done), await deployment.status(failed)) == ("completed", "Queued")
        finally:
            await asyncio.to_thread(servers.redis.start)
        again = await broker.dequeued()
        assert (again.id, again.retry_count) == (failed, 1)
        await until_redis_has(deployment, running=[failed])  # the retry may have come from PostgreSQL


async def test_retry_of_a_job_that_redis_never_knew_runs_from_postgres_and_gets_into_redis_once(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        servers.redis.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
            soon = await broker.enqueue(max_retries=2, delay=1)
            assert (await broker.dequeued()).id == soon
            assert await broker.fail(soon)
            again = await broker.dequeued()
            assert (again.id, again.retry_count) == (soon, 1)
            assert await broker.complete(soon)

            later, dead = await broker.enqueue(max_retries=1, delay=3600), await broker.enqueue()
            assert {(await broker.dequeued()).id for _ in range(2)} == {later, dead}
            assert await broker.fail(later) and await broker.fail(dead)
        finally:
            await asyncio.to_thread(servers.redis.start)
        await async_wait_until(lambda: healthy(broker))

        async def put_back() -> list[tuple[str, float]]:
            return await deployment.queue()

        await async_wait_until(put_back)
        [(member, _)] = await deployment.queue()
        assert (member[7:43], json.loads(member)["retry_count"]) == (later, 1)
        assert await deployment.running() == []
        assert await deployment.redis.llen("Stackduck:dlq:mail") == 1


async def test_without_postgres_enqueue_is_refused_and_work_goes_on_and_is_written_later(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        ids = [await broker.enqueue() for _ in range(2)]
        another = duck.EnqueueJobRequest(job_type="another", payload="1")
        servers.postgres.kill()
        try:
            # A killed server's backends live on briefly, and a dying connection gives an unknown outcome.
            async def refused() -> bool:
                return not (await broker.client.duck(another)).success

            await async_wait_until(refused)
            answer = await broker.client.duck(another)
            assert not answer.success
            assert answer.error_message.startswith(
                "Job Error: Failed to insert job into Postgres: PostgreSQL is unavailable"
            )
            assert "PostgreSQL is unavailable" in (await health(broker)).problems[0]
            for _ in ids:
                assert await broker.complete((await broker.dequeued()).id)
            assert await deployment.redis.hlen("tq:stackduck:owed") == 2
        finally:
            await asyncio.to_thread(servers.postgres.start)

        async def written() -> bool:
            return [await deployment.status(job_id) for job_id in ids] == ["completed"] * 2

        await async_wait_until(written)

        async def repaid() -> bool:
            return await deployment.redis.hlen("tq:stackduck:owed") == 0

        await async_wait_until(repaid)
        assert await deployment.running() == []


@pytest.mark.parametrize("store", ["redis", "postgres"])
async def test_broker_starts_with_a_store_down_and_works_when_it_comes(servers: Servers, store: str) -> None:
    async with deployed(servers) as deployment:
        first = await deployment.broker()
        waiting = await first.enqueue(payload='"old"')
        await first.stop()
        deployment.brokers.clear()
        server = servers.redis if store == "redis" else servers.postgres
        server.kill()
        try:
            broker = await deployment.broker()
            assert await degraded(broker)
            if store == "redis":
                await broker.enqueue()
            else:
                assert (await broker.dequeued()).id == waiting
                assert await broker.complete(waiting)
        finally:
            await asyncio.to_thread(server.start)
        await async_wait_until(lambda: healthy(broker))

        async def all_there() -> bool:
            if store == "redis":
                return len(await deployment.queue()) == 2
            return await deployment.status(waiting) == "completed"

        await async_wait_until(all_there)


async def test_job_that_ends_while_redis_is_reported_that_it_runs_runs_nowhere(servers: Servers) -> None:
    async with deployed(servers) as deployment, cutter(servers.redis.port) as way:
        deployment.redis_url = deployment.redis_url.replace(str(servers.redis.port), str(way.port))
        broker = await deployment.broker()
        servers.redis.kill()
        try:
            job_id = await broker.enqueue()
            assert (await broker.dequeued()).id == job_id
            ending: list[asyncio.Task[bool]] = []

            async def end_it() -> None:
                """And give the end all the time in which it could overtake."""
                ending.append(asyncio.create_task(broker.complete(job_id)))
                await asyncio.wait(ending, timeout=0.3)

            way.mark, way.before = HOLD.name, end_it
        finally:
            await asyncio.to_thread(servers.redis.start)

        async def is_written() -> bool:
            return bool(ending) and await ending[0]

        await async_wait_until(is_written)
        await async_wait_until(lambda: healthy(broker))
        way.mark = b""
        assert (await deployment.running(), await deployment.redis.hlen("tq:stackduck:leases")) == ([], 0)


async def test_jobs_that_run_while_redis_loses_everything_run_once(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        job_id = await first.enqueue()
        assert (await first.dequeued()).id == job_id
        await deployment.redis.flushall()
        servers.redis.kill()
        await asyncio.to_thread(servers.redis.start)

        async def is_known() -> bool:
            return bool(await deployment.running() or await deployment.queue())

        await async_wait_until(is_known)
        assert [member[:36] for member, _ in await deployment.running()] == [job_id], (
            "its worker has it still"
        )
        assert await second.dequeue() is None
        assert await first.complete(job_id)
        assert (await deployment.running(), await deployment.status(job_id)) == ([], "completed")


@pytest.mark.parametrize("is_marked", [True, False], ids=["marked", "taken_without_postgres"])
async def test_job_whose_lease_is_wiped_out_of_redis_unnoticed_runs_once(
    servers: Servers, is_marked: bool
) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        job_id = await first.enqueue()
        if not is_marked:
            servers.postgres.kill()
        try:
            assert (await first.dequeued()).id == job_id
        finally:
            if not is_marked:
                await asyncio.to_thread(servers.postgres.start)
        await async_wait_until(lambda: healthy(first))
        await deployment.redis.flushall()
        await async_wait_until(deployment.running)
        assert await second.dequeue() is None
        assert await first.complete(job_id)
        assert (await deployment.queue(), await deployment.running()) == ([], [])


async def test_jobs_that_run_while_redis_loses_everything_and_postgres_is_down_run_once(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        first = await deployment.broker()
        job_id = await first.enqueue()
        assert (await first.dequeued()).id == job_id
        servers.postgres.kill()
        try:
            await deployment.redis.flushall()
            servers.redis.kill()
            await asyncio.to_thread(servers.redis.start)
            await async_wait_until(deployment.running)
            assert await first.complete(job_id), "it is its worker's still"
        finally:
            await asyncio.to_thread(servers.postgres.start)

        async def is_written_down() -> bool:
            return await deployment.status(job_id) == "completed"

        await async_wait_until(is_written_down)
        assert (await deployment.queue(), await deployment.running()) == ([], [])


async def test_job_that_is_taken_from_postgres_while_redis_returns_is_known_to_it(servers: Servers) -> None:
    async with deployed(servers) as deployment, cutter(servers.postgres.port) as way:
        deployment.database_url = deployment.database_url.replace(str(servers.postgres.port), str(way.port))
        broker = await deployment.broker()
        servers.redis.kill()
        await async_wait_until(lambda: degraded(broker))

        async def redis_returns() -> None:
            way.mark = b""
            await asyncio.to_thread(servers.redis.start)
            await async_wait_until(lambda: healthy(broker))

        way.mark, way.before = b"SET status = 'running'", redis_returns
        job_id = await broker.enqueue()
        assert (await broker.dequeued()).id == job_id
        assert not way.mark, "it was marked while Redis came back"
        await async_wait_until(deployment.running)
        assert await broker.complete(job_id)
        assert (await deployment.queue(), await deployment.running()) == ([], [])


async def test_queue_that_redis_lost_is_made_again_from_postgres(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        ids = [await broker.enqueue() for _ in range(3)]
        held = (await broker.dequeued()).id
        await deployment.redis.flushall()

        async def made_again() -> bool:
            return len(await deployment.queue()) == 2

        await async_wait_until(made_again)
        assert await broker.complete(held)
        found = {(await broker.dequeued()).id for _ in range(2)}
        assert found == set(ids) - {held}


async def test_row_that_no_queue_knows_is_requeued_before_all_rows_are_looked_at_again(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        await (await deployment.broker()).stop()  # has made the table
        deployment.brokers.clear()
        await deployment.sql(
            "INSERT INTO jobs (job_type, payload, status, updated_at)"
            " VALUES ('mail', '{}', 'Queued', NOW() - INTERVAL '1 hour')"
        )
        await deployment.broker(PACE._replace(orphans_every_ms=3_600_000))

        async def put_back() -> bool:
            return len(await deployment.queue()) == 1

        await async_wait_until(put_back)
