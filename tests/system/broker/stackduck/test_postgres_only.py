"""A deployment without Redis, in which PostgreSQL is the queue. The conformance suite runs on it too."""

import asyncio

import pytest

from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.broker.stackduck.conditions import degraded, healthy
from tests.system.broker.stackduck.pace import EXPIRING
from tests.system.broker.stackduck.serving import deployed
from tests.system.broker.stackduck.workers import Worker, at_work, submit
from tq.errors import TqError
from tq.messages import SETTLED_LEASE_LOST, Cancel, GetHealth, GetTask, Purge, Purged, Settle, SettleItem
from tq.model.ids import to_text
from tq.model.task import COMPLETED, CRASH_LIMIT, Cause

PATIENT = EXPIRING._replace(alive_ms=60_000)
"""For tests in which a busy machine must not make a broker look dead."""
INSERT = "INSERT INTO jobs (job_type, payload, status) VALUES ('mail', '{}', $1) RETURNING id::text"


@pytest.fixture
async def deployment(servers):
    async with deployed(servers, with_redis=False) as deployment:
        yield deployment
        assert await deployment.redis.dbsize() == 0


async def nth_task(worker, count):
    await async_wait_until(lambda: len(worker.tasks) >= count)
    return worker.tasks[count - 1]


async def test_job_runs_is_purged_and_leaves_nothing_behind(deployment):
    broker = await deployment.broker(PATIENT)
    job_id = await broker.enqueue(payload='{"b": 1, "a": 2}')
    job = await broker.dequeued()
    assert (job.id, job.payload, job.status) == (job_id, '{"a":2,"b":1}', "Queued")
    assert await deployment.status(job_id) == "running"
    assert await broker.complete(job_id)
    assert await deployment.sql("SELECT * FROM tq_leases") == []
    assert await broker.ask(Purge(state=COMPLETED)) == Purged(1, False)
    assert (await broker.ask(GetHealth())).problems == ()
    assert broker.backend.store_measures().up == {"postgres": True}


async def test_waiting_jobs_survive_a_restart_in_priority_order(deployment):
    first = await deployment.broker(PATIENT)
    await first.enqueue(priority=1, scheduled_at="2999-01-01T00:00:00Z")
    low, normal, high = [await first.enqueue(priority=priority) for priority in (3, 2, 1)]
    await first.stop()
    second = await deployment.broker(PATIENT)
    await async_wait_until(lambda: second.backend.depth == 4)
    assert [(await second.dequeued()).id for _ in range(3)] == [high, normal, low]
    assert await second.dequeue() is None


async def test_two_brokers_dispatch_each_job_once(deployment):
    brokers = [await deployment.broker(PATIENT) for _ in range(2)]
    await submit(brokers[0], "mail", 300)
    workers = [Worker(broker, "mail") for broker in brokers]
    settled = set()

    async def work(worker):
        await worker.register(10)
        count = 0
        while len(settled) < 300:
            await async_wait_until(lambda n=count: len(worker.tasks) > n or len(settled) == 300)
            tasks, count = worker.tasks[count:], len(worker.tasks)
            await asyncio.gather(*map(worker.settle, tasks))
            settled.update(task.task_id for task in tasks)

    await asyncio.gather(*map(work, workers))
    assert sum(len(worker.tasks) for worker in workers) == 300
    assert [tuple(row) for row in await deployment.sql("SELECT DISTINCT status FROM jobs")] == [
        ("completed",)
    ]


async def test_job_is_failed_and_completed_at_a_broker_that_did_not_dispatch_it(deployment):
    first, second = await deployment.broker(PATIENT), await deployment.broker(PATIENT)
    job_id = await first.enqueue(max_retries=2, delay=600)
    await first.dequeued()
    assert await second.fail(job_id) and await second.fail(job_id)
    assert (await deployment.row(job_id))["retry_count"] == 1
    assert await second.dequeue() is None
    await deployment.sql("UPDATE jobs SET scheduled_at = now()")
    assert (await second.dequeued()).retry_count == 1
    assert await first.complete(job_id)
    assert await deployment.status(job_id) == "completed"


async def test_cancel_at_another_broker_aborts_the_task(deployment):
    first, second = await deployment.broker(PATIENT), await deployment.broker(PATIENT)
    worker, task = await at_work(first, "mail")
    await second.ask(Cancel(task.task_id, force=True))
    await async_wait_until(lambda: worker.aborted == [task.task_id])


async def test_worker_keeps_its_lease_across_a_restart(deployment):
    first = await deployment.broker(PATIENT)
    worker, task = await at_work(first, "mail")
    await first.stop()
    second = await deployment.broker(PATIENT)
    await worker.move(second, 2)
    await worker.settle(task, b"done")
    assert (await second.ask(GetTask(task.task_id))).result == b"done"
    assert worker.tasks == [task]


async def test_job_of_a_dead_broker_runs_again_with_a_higher_token_and_no_retry_used(deployment):
    first = await deployment.broker(EXPIRING)
    late, before = await at_work(first, "mail")
    await first.stop()
    second = await deployment.broker()
    worker = Worker(second, "mail")
    await worker.register(1)
    after = await worker.task(DEADLINE_S)
    assert (after.task_id, after.attempt) == (before.task_id, 1)
    assert after.token > before.token
    await late.move(second, 0)
    assert (await late.settle(before)).codes == bytes([SETTLED_LEASE_LOST])
    assert await deployment.status(to_text(after.task_id)) == "running"


async def test_job_that_keeps_crashing_its_worker_is_dead_lettered(deployment):
    worker, _ = await at_work(await deployment.broker(PATIENT), "mail")
    for count in range(1, CRASH_LIMIT + 1):
        task = await nth_task(worker, count)
        await worker.ask(Settle((SettleItem(task.task_id, task.token, Cause.CRASH),)))
    assert await deployment.status(to_text(task.task_id)) == "failed"
    assert await deployment.sql("SELECT * FROM tq_leases") == []


async def test_outage_refuses_the_settle_and_keeps_the_lease(deployment, servers):
    broker = await deployment.broker(PATIENT)
    worker, task = await at_work(broker, "mail")
    servers.postgres.kill()
    try:
        with pytest.raises(TqError, match="PostgreSQL is unavailable"):
            await worker.settle(task)
        await async_wait_until(lambda: degraded(broker))
        (problem,) = (await broker.ask(GetHealth())).problems
        assert "Redis" not in problem
    finally:
        await asyncio.to_thread(servers.postgres.start)
    await async_wait_until(lambda: healthy(broker))
    await worker.settle(task)
    assert await deployment.status(to_text(task.task_id)) == "completed"
    assert worker.tasks == [task]


async def test_rows_left_by_a_deployment_with_redis_all_run(deployment):
    with logged("warning") as log:
        broker = await deployment.broker()
        ids = {(await deployment.sql(INSERT, status))[0][0] for status in ("Queued", "queued", "running")}
        assert {(await broker.dequeued()).id for _ in ids} == ids
    assert "a StackDuck server or a broker with Redis" in log.text


async def test_payloads_beyond_the_byte_limit_of_one_round_are_all_dispatched(deployment):
    broker = await deployment.broker(PATIENT)
    await deployment.sql(
        "INSERT INTO jobs (job_type, payload) SELECT 'mail', to_jsonb(string_agg(md5(n::text), ''))"
        " FROM generate_series(1, 75000) AS n GROUP BY n % 3"
    )
    worker = Worker(broker, "mail")
    await worker.register(10)
    await nth_task(worker, 3)
    assert [len(task.payload) for task in worker.tasks] == [800_002] * 3
