"""The table `tq_assignments`, and deployments whose user may not use it."""

import asyncio

import asyncpg
import pytest

from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.broker.stackduck.conditions import degraded, healthy
from tests.system.broker.stackduck.serving import deployed, upgraded
from tests.system.broker.stackduck.workers import at_work
from tq.broker.stackduck.backend.intervals import Intervals
from tq.broker.stackduck.backend.recovery import monitor
from tq.broker.stackduck.stores import assignments
from tq.messages import ForgetMany
from tq.model.ids import from_text, to_text
from tq.proto import stackduck_pb2 as duck


@pytest.fixture
def log():
    with logged("warning") as lines:
        yield lines


async def workers(deployment):
    rows = await deployment.sql("SELECT job_id::text, worker_id, attempt FROM tq_assignments")
    return {job_id: (worker_id, attempt) for job_id, worker_id, attempt in rows}


async def until_workers(deployment, expected):
    async def match():
        return await workers(deployment) == expected

    await async_wait_until(match, every=0.05)


async def dequeue_as(broker, worker_id):
    async def dequeue():
        request = duck.DequeueJobRequest(queue_name="mail", worker_id=worker_id)
        return (await broker.client.duck(request)).job.id

    return await async_wait_until(dequeue)


@pytest.mark.parametrize("with_redis", [True, False])
async def test_every_kind_of_worker_is_recorded_by_its_own_name(servers, with_redis):
    names = ["worker-001", "100% '); DROP TABLE jobs; --", "é\n", ""]
    async with deployed(servers, with_redis=with_redis) as deployment:
        broker = await deployment.broker()
        for _ in range(len(names) + 1):
            await broker.enqueue()
        ids = await asyncio.gather(*(dequeue_as(broker, name) for name in names))
        expected = {job_id: (name, 1) for job_id, name in zip(ids, names, strict=True)}
        expected[await dequeue_as(broker, "\0" + "x" * 300)] = ("\ufffd" + "x" * 254, 1)
        expected[await broker.enqueue(job_type="streamed")] = ("50%", 1)
        stream = broker.client.consume("streamed", worker_id="50%")
        await stream.read()
        _, task = await at_work(broker, "native")
        expected[to_text(task.task_id)] = ("for native", 1)

        await until_workers(deployment, expected)


async def test_the_latest_attempt_wins_whichever_broker_writes_last(servers, monkeypatch):
    monkeypatch.setattr(monitor, "ASSIGNMENTS_S", DEADLINE_S)
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        job_id = await first.enqueue(max_retries=1, delay=1)
        await dequeue_as(first, "early")
        assert await first.fail(job_id)
        await dequeue_as(second, "late")
        assert await second.complete(job_id)
        assert await workers(deployment) == {}, "a dispatch writes nothing by itself"

        await second.stop()
        await first.stop()
        assert await workers(deployment) == {job_id: ("late", 2)}


async def test_a_row_goes_with_its_job(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker(Intervals(sweep_ms=DEADLINE_S * 1000))
        purged, deleted, kept = ids = [await broker.enqueue() for _ in range(3)]
        for _ in ids:
            assert await broker.complete(await dequeue_as(broker, "w"))
        await until_workers(deployment, dict.fromkeys(ids, ("w", 1)))

        await broker.ask(ForgetMany((from_text(purged),)))
        assert (await workers(deployment)).keys() == {deleted, kept}

        await deployment.sql("DELETE FROM jobs WHERE id = $1", deleted)
        await deployment.sql(
            "INSERT INTO tq_assignments SELECT gen_random_uuid(), 'w', 1, now(), 1"
            " FROM generate_series(0, $1)",
            assignments.PRUNED_ROWS_MAX,
        )
        await deployment.broker()
        await until_workers(deployment, {kept: ("w", 1)})


async def test_assignments_wait_for_postgres(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue()
        servers.postgres.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
            await dequeue_as(broker, "w")
        finally:
            await asyncio.to_thread(servers.postgres.start)
        await until_workers(deployment, {job_id: ("w", 1)})


@pytest.mark.parametrize("is_created", [False, True])
async def test_a_user_with_older_grants_works_and_is_told_what_to_run(servers, log, is_created):
    async with deployed(servers) as deployment, upgraded(deployment, has_new_tables=is_created) as broker:
        job_id = await broker.enqueue()
        assert await broker.complete(await dequeue_as(broker, "w"))
        assert (await broker.ask(ForgetMany((from_text(job_id),)))).done == 1
        assert await healthy(broker)

        [text] = [
            line["message"] for line in log.lines("table_unusable") if line["table"] == "tq_assignments"
        ]
        owner = await asyncpg.connect(deployment.database_url)
        await owner.execute(text.partition("run: ")[2])
        await owner.close()

        async def is_recorded():
            await broker.enqueue()
            await dequeue_as(broker, "w")
            return await workers(deployment)

        await async_wait_until(is_recorded, every=0.1)


async def test_losing_the_table_is_no_outage(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await deployment.sql("DROP TABLE tq_assignments")
        await async_wait_until(
            lambda: deployment.sql("SELECT FROM pg_class WHERE relname = 'tq_assignments'")
        )
        assert broker.backend.store_measures().outages["postgres"] == 0
