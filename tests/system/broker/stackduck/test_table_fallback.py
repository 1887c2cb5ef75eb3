"""While Redis is down, every broker serves jobs from PostgreSQL."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import asyncpg
import grpc

from lab.ports import ReservedPort
from lab.processes import Process, broker_address
from tests.integration.broker.api.grpc.serving import Client
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.broker.stackduck.conditions import degraded, has_none, healthy, until_redis_has
from tests.system.broker.stackduck.cutting import cutter
from tests.system.broker.stackduck.pace import EXPIRING
from tests.system.broker.stackduck.serving import SHORT_GRACE_MS, Broker, Deployment, Servers, deployed
from tests.system.broker.stackduck.workers import at_work, submit
from tq.broker.stackduck.stores.postgres_connection import INDEXES_ONLY
from tq.broker.stackduck.stores.row_leases import CANDIDATES_MAX, SCAN
from tq.messages import SETTLED_OK, Settled
from tq.model.ids import to_text
from tq.proto import stackduck_pb2 as duck

PATIENT = EXPIRING._replace(alive_ms=30_000, orphan_ms=3_600_000)
"""No lease expires, and the orphan scan repairs nothing."""


@asynccontextmanager
async def redis_down(deployment: Deployment) -> AsyncIterator[None]:
    deployment.servers.redis.kill()
    try:
        yield
    finally:
        await asyncio.to_thread(deployment.servers.redis.start)
    for broker in deployment.brokers:
        await async_wait_until(lambda broker=broker: healthy(broker))


async def stop(deployment: Deployment, broker: Broker) -> None:
    await broker.stop()
    deployment.brokers.remove(broker)


async def test_two_brokers_share_old_and_new_jobs_and_none_runs_again(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(PATIENT), await deployment.broker(PATIENT)
        await submit(first, "mail", 40)
        taken: list[str] = []

        async def consume(broker: Broker) -> None:
            while len(taken) < 80:
                if (job := await broker.dequeue()) is not None:
                    taken.append(job.id)
                    assert await broker.complete(job.id)

        async with redis_down(deployment), asyncio.timeout(DEADLINE_S):
            await submit(second, "mail", 40)
            await asyncio.gather(*map(consume, (first, first, second, second)))

        await until_redis_has(deployment)
        assert len(set(taken)) == len(taken) == 80
        assert (await first.dequeue(), await second.dequeue()) == (None, None)
        assert not await deployment.redis.exists("tq:stackduck:aside")


async def test_priorities_schedules_and_retries_hold_during_and_after_the_outage(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(PATIENT), await deployment.broker(PATIENT)
        low = await first.enqueue(priority=3)
        retried = await first.enqueue(max_retries=1, delay=3600)
        later = await first.enqueue(priority=1, scheduled_at="2999-01-01T00:00:00Z")
        async with redis_down(deployment):
            high = await first.enqueue(priority=1)
            assert [(await second.dequeued()).id for _ in range(3)] == [high, retried, low]
            assert await second.fail(retried)
            assert await first.dequeue() is None

        await until_redis_has(deployment, queued=[retried, later], running=[high, low])
        assert await first.dequeue() is None
        assert await second.complete(high) and await first.complete(low)
        await until_redis_has(deployment, queued=[retried, later])


async def test_jobs_of_a_killed_broker_move_but_those_of_a_live_one_stay(servers: Servers, tmp_path) -> None:
    async with deployed(servers) as deployment:
        intervals = EXPIRING._replace(alive_ms=5_000)
        live, survivor = await deployment.broker(intervals), await deployment.broker(intervals)
        kept = await live.enqueue()
        assert (await live.dequeued()).id == kept
        with ReservedPort() as port:
            config = {
                "broker": {"port": 0},
                "api": {"rest_port": None, "grpc_port": None, "stackduck_port": port.number},
                "backend": {"redis_url": deployment.redis_url, "database_url": deployment.database_url},
            }
            (tmp_path / "tq.yaml").write_text(json.dumps(config))
            module = "tests.system.broker.stackduck.quick_broker"
            command = (sys.executable, "-m", module, "PACE", "--config", str(tmp_path / "tq.yaml"))
            with Process(command, log_path=tmp_path / "log", directory=ROOT) as doomed:
                await asyncio.to_thread(broker_address, doomed)
                async with grpc.aio.insecure_channel(f"127.0.0.1:{port.number}") as channel:

                    async def enqueue() -> str:
                        request = duck.EnqueueJobRequest(job_type="mail", payload="{}")
                        return (await Client(channel).duck(request)).job_id

                    async def dequeue() -> bool:
                        request = duck.DequeueJobRequest(queue_name="mail", worker_id="w")
                        return (await Client(channel).duck(request)).HasField("job")

                    ids = [await enqueue()]
                    await async_wait_until(dequeue)
                    async with redis_down(deployment):
                        ids += [await enqueue(), await enqueue()]
                        await async_wait_until(dequeue)
                        doomed.kill()

                        jobs = [await survivor.dequeued() for _ in ids]
                        assert {(job.id, job.retry_count) for job in jobs} == {(each, 0) for each in ids}
                        assert await survivor.dequeue() is None
                        assert await survivor.complete(ids[0])

        await until_redis_has(deployment, running=[kept, *ids[1:]])
        assert await live.dequeue() is None


async def test_a_broker_with_redis_leaves_the_jobs_of_one_without_it_alone(servers: Servers) -> None:
    async with deployed(servers) as deployment, cutter(servers.redis.port) as way:
        connected = await deployment.broker(PATIENT)
        held, retried = await connected.enqueue(), await connected.enqueue(max_retries=1, delay=3600)
        way.mark, way.reaches = b"\r\n", False
        deployment.redis_url = deployment.redis_url.replace(str(servers.redis.port), str(way.port))
        cut_off = await deployment.broker(PATIENT)
        assert [(await cut_off.dequeued()).id for _ in range(2)] == [held, retried]
        assert await cut_off.fail(retried)

        last = await connected.enqueue()
        assert (await connected.dequeued()).id == last
        assert await cut_off.dequeue() is None

        way.mark = b""
        await until_redis_has(deployment, queued=[retried], running=[held, last])
        assert json.loads((await deployment.queue())[0][0])["retry_count"] == 1


async def test_a_job_does_not_run_again_if_its_broker_is_gone_when_redis_returns(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(PATIENT), await deployment.broker(PATIENT)
        done, retried = await first.enqueue(), await first.enqueue(max_retries=1, delay=3600)
        await until_redis_has(deployment, queued=[done, retried])  # or only the orphan scan would queue them
        async with redis_down(deployment):
            assert [(await first.dequeued()).id for _ in range(2)] == [done, retried]
            assert await first.complete(done) and await first.fail(retried)
            await stop(deployment, first)

        last = await second.enqueue()
        assert (await second.dequeued()).id == last
        await until_redis_has(deployment, queued=[retried], running=[last])


async def test_a_worker_keeps_its_job_when_it_changes_brokers(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first = await deployment.broker(PATIENT, grace_ms=SHORT_GRACE_MS)
        second = await deployment.broker(PATIENT)
        worker, task = await at_work(first, "mail")
        async with redis_down(deployment):
            await worker.move_unnoticed(second, 1)
            await async_wait_until(lambda: has_none(first))
            assert await first.dequeue() is None

        await until_redis_has(deployment, running=[to_text(task.task_id)])
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))
        await until_redis_has(deployment)
        assert (len(worker.tasks), worker.aborted) == (1, [])


async def test_a_job_whose_outcome_is_only_in_redis_is_not_served_from_its_row(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker(PATIENT)
        done = await broker.enqueue()
        servers.postgres.kill()
        try:
            assert await broker.complete((await broker.dequeued()).id)
            assert await degraded(broker)
            servers.redis.kill()
        finally:
            await asyncio.to_thread(servers.postgres.start)
        async with redis_down(deployment):

            async def has_postgres() -> bool:
                return broker.backend.store_measures().up["postgres"]

            await async_wait_until(has_postgres)
            new = await broker.enqueue()
            assert (await broker.dequeued()).id == new

        async def is_written() -> bool:
            return await deployment.status(done) == "completed"

        await async_wait_until(is_written)


async def test_a_scan_reads_no_finished_rows_and_returns_a_bounded_number(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        await stop(deployment, await deployment.broker())
        await deployment.sql(
            "INSERT INTO jobs (job_type, payload, status) SELECT 'mail', '{}',"
            " CASE WHEN n <= 2500 THEN 'Queued' ELSE 'completed' END FROM generate_series(1, 10000) AS n"
        )
        connection = await asyncpg.connect(deployment.database_url, server_settings=INDEXES_ONLY)
        try:
            plan = await connection.fetch(f"EXPLAIN ANALYZE {SCAN}", ["mail"], datetime.now(UTC), None)
        finally:
            await connection.close()

    text = "\n".join(row[0] for row in plan)
    assert "idx_jobs_status" in text and "Rows Removed" not in text
    assert f"rows={CANDIDATES_MAX}" in plan[0][0].partition("actual")[2]
