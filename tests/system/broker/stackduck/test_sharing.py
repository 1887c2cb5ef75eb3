"""Several brokers on one deployment, dead brokers and malformed members."""

import json
from collections.abc import Awaitable, Callable
from uuid import UUID

import pytest

from tests.support.samples import SAMPLES
from tests.support.traces import PARENT
from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck import rust
from tests.system.broker.stackduck.serving import Broker, Deployment, Servers, deployed
from tq.broker.stackduck.backend import dispatcher
from tq.errors import Unsupported
from tq.messages import (
    AwaitStep,
    Cancel,
    Emit,
    FindTask,
    GetStack,
    GetTask,
    GetTimeline,
    GetWorkflow,
    KvPut,
    ListSchedules,
    ListSteps,
    ListTasks,
    ListWorkers,
    LoadResults,
    LoadSteps,
    PauseQueue,
    PublishValues,
    ReadAnswer,
    ReadPublished,
    ReadResults,
    ReadStream,
    ReopenLimit,
    Retry,
    SaveStep,
    Settle,
    SettleItem,
    Signal,
    Submit,
    Submitted,
    SubmitWorkflow,
    Subscribe,
    TaskPage,
    TaskRef,
    UpdateTask,
    Workers,
)
from tq.model.ids import from_text, new_id
from tq.model.task import COMPLETED, BreakerSpec, Cause, FlowSpec, TaskSpec, TaskView


async def test_consumer_at_one_broker_gets_what_comes_to_another_and_each_job_once(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        streams = [first.client.consume("mail"), second.client.consume("mail")]
        ids = [await first.enqueue() for _ in range(20)]
        remote = first.client.consume("other")
        other = await second.enqueue(job_type="other")
        assert (await remote.read()).job.id == other

        async def ended() -> bool:
            rows = await deployment.sql("SELECT id FROM jobs WHERE status = 'running' AND job_type = 'mail'")
            return len(rows) == len(ids)

        await async_wait_until(ended)
        assert len({member[:36] for member, _ in await deployment.running()}) == len(ids) + 1
        for stream in (*streams, remote):
            stream.cancel()


async def test_wait_at_one_broker_ends_when_the_job_ends_at_another(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        job_id = await first.enqueue()
        assert await second.dequeued()

        wait = first.ask(GetTask(from_text(job_id), wait_ms=10_000))
        done, view = await second.complete(job_id), await wait
        assert done and isinstance(view, TaskView) and view.state == COMPLETED


async def test_job_of_a_dead_broker_returns_however_often_that_happens(servers: Servers) -> None:
    """Repeated broker crashes must not dead-letter a job that no consumer has seen."""

    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue(payload="[1]")
        for _ in range(4):
            job = await rust.dequeue(deployment)
            while job is None:
                job = await rust.dequeue(deployment)
            # A dead broker: its lease exists but its liveness key does not.
            await deployment.sql("UPDATE jobs SET status = 'running' WHERE id = $1", job_id)
            await deployment.redis.hset("tq:stackduck:leases", job_id, "7:1:gone")

            async def back() -> bool:
                return not await deployment.running()

            await async_wait_until(back)
        assert (await broker.dequeued()).id == job_id and await broker.complete(job_id)


async def test_job_that_a_rust_server_lost_returns_after_its_half_hour_as_a_failure(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await rust.enqueue(deployment, priority=3)
        assert await rust.dequeue(deployment) is not None
        [(member, _)] = await deployment.running()
        await deployment.redis.zadd("Stackduck:running", {member: 1})

        again = await broker.dequeued()
        assert (again.id, again.retry_count) == (job_id, 1)


async def test_row_that_no_queue_knows_is_requeued_once(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await rust.enqueue(deployment)
        await deployment.redis.flushall()

        assert (await broker.dequeued()).id == job_id
        assert await broker.complete(job_id)
        assert await broker.dequeue() is None


async def has_no_leases(deployment: Deployment, broker: Broker) -> bool:
    workers = await broker.ask(ListWorkers())
    assert isinstance(workers, Workers)
    return not (
        any(each.task_ids for each in workers.workers) or await deployment.redis.hlen("tq:stackduck:leases")
    )


async def test_job_that_fails_at_a_rust_server_runs_again_at_the_consumer_that_had_it(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        stream = broker.client.consume("mail")
        job_id = await broker.enqueue(max_retries=1, delay=1)
        assert (await stream.read()).job.id == job_id

        await rust.fail(deployment, job_id)
        again = (await stream.read()).job
        assert (again.id, again.retry_count) == (job_id, 1)
        assert await broker.complete(job_id)
        assert await deployment.status(job_id) == "completed"
        assert (await deployment.running(), await deployment.redis.llen("tq:stackduck:aside")) == ([], 0)
        assert await has_no_leases(deployment, broker)
        stream.cancel()


@pytest.mark.parametrize("end", [rust.complete, rust.fail])
async def test_job_that_ends_at_a_rust_server_is_not_its_workers_any_more(
    servers: Servers, end: Callable[[Deployment, str], Awaitable[None]]
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue(max_retries=1, delay=3600)
        assert await broker.dequeued()
        await end(deployment, job_id)
        await async_wait_until(lambda: has_no_leases(deployment, broker))
        assert await deployment.running() == []


async def test_job_that_was_dequeued_and_never_ended_fails_when_its_time_is_over(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue(max_retries=1, delay=1)
        monkeypatch.setattr(dispatcher, "LEASE_MS", 1)
        assert await broker.dequeued()
        monkeypatch.undo()
        again = await broker.dequeued()
        assert (again.id, again.retry_count) == (job_id, 1)


async def test_job_in_the_hands_of_a_consumer_is_cancelled_by_force(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue()
        assert await broker.dequeued()
        assert isinstance(await broker.ask(Cancel(from_text(job_id), force=True)), TaskRef)
        assert await deployment.status(job_id) == "Cancelled"


BAD = {
    "not JSON": b"hello",
    "not text": b"\xff\xfe{",
    "an array": b"[1,2]",
    "without id": b'{"job_type":"mail","payload":1,"status":"Queued"}',
    "without payload": b'{"id":"018f0000-0000-4000-8000-000000000001","job_type":"mail","status":"Queued"}',
    "wrong type": b'{"id":"018f0000-0000-4000-8000-000000000002","job_type":"mail","payload":1,"status":7}',
    "no UUID": b'{"id":"seven","job_type":"mail","payload":1,"status":"Queued"}',
}
HALF_A_LETTER = (
    b'018f0000-0000-4000-8000-000000000003:{"id":"018f0000-0000-4000-8000-000000000003","job_type":"mail",'
    rb'"payload":"\ud83d","status":"Queued"}'
)
"""Redis cannot parse this JSON, so no script dequeues it, but a client can write it to the running set."""


async def test_malformed_member_is_set_aside_and_the_next_job_runs(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await deployment.redis.zadd(
            "Stackduck:queue:mail", {member: 1 + n for n, member in enumerate(BAD.values())}
        )
        await deployment.redis.zadd("Stackduck:running", {b"rubbish": 1, b"\xff": 2, HALF_A_LETTER: 3})
        job_id = await broker.enqueue(priority=3)

        assert (await broker.dequeued()).id == job_id

        async def all_aside() -> bool:
            return await deployment.redis.llen("tq:stackduck:aside") == len(BAD) + 3

        await async_wait_until(all_aside)
        found = [json.loads(entry) for entry in await deployment.redis.lrange("tq:stackduck:aside", 0, -1)]
        assert all(entry["reason"] and entry["at"] and entry["from"] for entry in found)
        assert "hello" in {entry["member"] for entry in found}
        assert [member[:36] for member, _ in await deployment.running()] == [job_id]
        assert await deployment.redis.hkeys("tq:stackduck:leases") == [job_id.encode()]


async def test_duplicate_member_runs_once(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue()
        [(member, _)] = await deployment.queue()
        await deployment.redis.zadd("Stackduck:queue:mail", {member + " ": 5, member + "  ": 6})

        assert (await broker.dequeued()).id == job_id
        assert await broker.dequeue() is None
        assert await broker.complete(job_id)
        await deployment.redis.zadd("Stackduck:queue:mail", {member: 5})
        assert await broker.dequeue() is None
        assert await deployment.status(job_id) == "completed"
        reasons = [
            json.loads(each)["reason"] for each in await deployment.redis.lrange("tq:stackduck:aside", 0, -1)
        ]
        assert sorted(reasons) == [
            "duplicate: the job has ended",
            "duplicate: the job is running",
            "duplicate: the job is running",
        ]


async def test_job_without_a_row_gets_one(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue()
        await deployment.sql("DELETE FROM jobs WHERE id = $1", job_id)

        assert (await broker.dequeued()).id == job_id
        assert await broker.complete(job_id)
        assert await deployment.status(job_id) == "completed"


# ---------------------------------------------------------------- tq's own APIs


async def test_task_is_submitted_once_cancelled_and_retried(servers: Servers) -> None:
    async def shown(spec: TaskSpec) -> object:
        return UUID(bytes=spec.task_id)

    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        spec = TaskSpec(new_id(), "mail", b"\x00\xff", "default")
        first, again = await broker.ask(Submit((spec,))), await broker.ask(Submit((spec,)))
        assert isinstance(first, Submitted) and not first.existing
        assert isinstance(again, Submitted) and again.existing[0].task_id == spec.task_id
        assert len(await deployment.queue()) == 1

        assert isinstance(await broker.ask(Cancel(spec.task_id)), TaskRef)
        assert await deployment.queue() == []
        assert await deployment.status(str(await shown(spec))) == "Cancelled"
        assert isinstance(await broker.ask(Retry(spec.task_id)), TaskRef)
        view = await broker.ask(GetTask(spec.task_id, with_payload=True))
        assert isinstance(view, TaskView) and view.payload == b"\x00\xff"
        page = await broker.ask(ListTasks(limit=1))
        assert isinstance(page, TaskPage) and (page.total, len(page.tasks)) == (1, 1)


@pytest.mark.parametrize(
    "changes",
    [
        {"queue": "other"},
        {"dependencies": (b"1" * 16,)},
        {"unique_key": "k"},
        {"expires_at_ms": 4_000_000_000_000},
        {"metadata": {"a": "b"}},
        {"timeout_ms": 1_000},
        {"result_ttl_ms": 1_000},
        {"flow": FlowSpec(breaker=BreakerSpec(5, 1_000))},
    ],
    ids=lambda changes: next(iter(changes)),
)
async def test_what_has_no_place_in_the_stores_is_unsupported(
    servers: Servers, changes: dict[str, object]
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        spec = TaskSpec(new_id(), "mail", b"{}")._replace(**changes)

        with pytest.raises(Unsupported):
            await broker.ask(Submit((spec,)))
        with pytest.raises(Unsupported):
            await broker.ask(PauseQueue("stackduck"))
        with pytest.raises(Unsupported, match="UpdateTask"):
            await broker.ask(UpdateTask(spec.task_id, 200))
        with pytest.raises(Unsupported, match="pause"):
            await broker.ask(Settle((SettleItem(spec.task_id, 0, Cause.SNOOZED, pause="*"),)))
        workflows = (SubmitWorkflow, GetWorkflow, SaveStep, AwaitStep, LoadSteps, ListSteps, Signal)
        workflows += (Emit, ReadStream, ReadAnswer, GetTimeline, PublishValues, ReadPublished, FindTask)
        workflows += (ReadResults, LoadResults)
        for request in (
            SAMPLES[kind].request
            for kind in (KvPut, Subscribe, ListSchedules, ReopenLimit, GetStack, *workflows)
        ):
            with pytest.raises(Unsupported, match=type(request).__name__):
                await broker.ask(request)
        assert not broker.backend.capabilities.dependencies


async def test_no_task_is_refused_for_the_sake_of_its_trace(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        traced = TaskSpec(new_id(), "mail", b"{}", metadata={"traceparent": PARENT, "tracestate": "a=1"})
        assert isinstance(await broker.ask(Submit((traced,))), Submitted)
        assert (await broker.dequeued()).id == str(UUID(bytes=traced.task_id))


async def test_job_that_a_server_enqueues_for_a_time_long_past_is_dispatched(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await rust.enqueue(deployment, scheduled_at="2099-01-01T00:00:00Z")
        await rust.enqueue(deployment)
        await broker.dequeued()  # its queue has been looked through
        for priority in (1, 2):
            job_id = await rust.enqueue(deployment, priority=priority, scheduled_at=rust.ago(minutes=1))
            assert (await broker.dequeued()).id == job_id
