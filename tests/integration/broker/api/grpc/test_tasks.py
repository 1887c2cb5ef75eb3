"""The unary TaskQueue methods."""

import asyncio

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from tests.integration.broker.api.grpc.serving import refused, serving, trailing
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.admission.limits import Limits
from tq.proto import taskqueue_pb2 as pb

ID = "018f0000-0000-7000-8000-000000000001"


async def test_every_task_field_round_trips() -> None:
    async with serving() as api:
        first = await api.client.submit(task_id=ID)
        sent = pb.TaskSpec(
            task_type="mail",
            queue="slow",
            payload=b"\x00\xff",
            priority=7,
            schedule_at=Timestamp(seconds=1_900_000_000, nanos=5_000_000),
            timeout_seconds=1.5,
            max_retries=9,
            retry=pb.RetryPolicy(strategy=pb.RetryPolicy.LINEAR, base_seconds=0.25, jitter=0),
            dependencies=[first],
            expires_at=Timestamp(seconds=2_000_000_000),
            unique_key="once",
            unique_ttl_seconds=60,
            result_ttl_seconds=90.5,
            metadata={"trace": "1"},
        )
        answer = await api.client.ask(pb.SubmitTaskRequest(task=sent))
        found = await api.client.status(answer.task_id, with_payload=True)

        assert answer.status == found.status == pb.TASK_STATUS_BLOCKED
        assert not answer.existed
        assert answer.created_at == found.created_at
        same = (
            "task_type",
            "queue",
            "payload",
            "priority",
            "schedule_at",
            "timeout_seconds",
            "max_retries",
            "result_ttl_seconds",
        )
        for name in (*same, "dependencies", "expires_at", "unique_key", "metadata"):
            assert getattr(found, name) == getattr(sent, name), name
        assert found.retry.strategy == pb.RetryPolicy.LINEAR
        assert (found.retry.base_seconds, found.retry.factor, found.retry.jitter) == (0.25, 2, 0)
        assert found.payload_bytes == 2
        assert first in found.state_reason


async def test_omitted_fields_get_the_documented_defaults() -> None:
    async with serving() as api:
        found = await api.client.status(await api.client.submit())

        assert found.queue == "default"
        assert (found.priority, found.timeout_seconds, found.max_retries) == (150, 300, 3)
        assert found.retry.strategy == pb.RetryPolicy.EXPONENTIAL
        assert (found.retry.base_seconds, found.retry.factor) == (5, 2)
        assert (found.retry.cap_seconds, found.retry.jitter) == (3600, 0.1)
        for absent in (
            "schedule_at",
            "expires_at",
            "started_at",
            "ended_at",
            "result",
            "payload",
            "progress",
        ):
            assert not found.HasField(absent), absent


async def test_zero_priority_and_retries_are_not_replaced_by_defaults() -> None:
    async with serving() as api:
        found = await api.client.status(await api.client.submit(priority=0, max_retries=0))

        assert (found.priority, found.max_retries) == (0, 0)


async def test_duplicate_id_returns_the_existing_task() -> None:
    async with serving() as api:
        first = await api.client.ask(pb.SubmitTaskRequest(task=pb.TaskSpec(task_id=ID, task_type="a")))
        api.engine.clock.advance(5_000)
        again = pb.TaskSpec(task_id=ID.upper().replace("-", ""), task_type="b")
        second = await api.client.ask(pb.SubmitTaskRequest(task=again))

        assert not first.existed
        assert second.existed
        assert second.task_id == first.task_id == ID
        assert second.created_at == first.created_at
        assert (await api.client.status(ID)).task_type == "a"


async def test_batch_is_atomic_and_replies_in_order() -> None:
    async with serving() as api:
        tasks = [pb.TaskSpec(task_type=f"t{number}") for number in range(5)]
        answers = (await api.client.ask(pb.SubmitTasksRequest(tasks=tasks))).tasks
        types = [(await api.client.status(answer.task_id)).task_type for answer in answers]
        error = await refused(
            api.client.ask(pb.SubmitTasksRequest(tasks=[*tasks, pb.TaskSpec(task_type="x", priority=256)]))
        )

        assert types == ["t0", "t1", "t2", "t3", "t4"]
        assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert "tasks[5].priority: 256" in str(error.details())
        assert (await api.client.ask(pb.GetStatsRequest())).pending_count == 5


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"task_type": ""}, "task.task_type"),
        ({"task_type": "a" * 256}, "task.task_type"),
        ({"task_id": "no uuid"}, "task.task_id"),
        ({"task_id": "018f0000 0000 7000 8000 000000000001"}, "task.task_id"),
        ({"priority": 256}, "task.priority"),
        ({"timeout_seconds": 0.0}, "task.timeout_seconds"),
        ({"timeout_seconds": float("nan")}, "task.timeout_seconds"),
        ({"timeout_seconds": 1e300}, "task.timeout_seconds"),
        ({"delay_seconds": -1.0}, "task.delay_seconds"),
        ({"schedule_at": Timestamp(seconds=5), "delay_seconds": 1}, "task.schedule_at: and delay_seconds"),
        ({"schedule_at": Timestamp(seconds=-5)}, "task.schedule_at"),
        ({"schedule_at": Timestamp(seconds=2**62)}, "task.schedule_at"),
        ({"retry": pb.RetryPolicy(strategy=pb.RetryPolicy.CUSTOM)}, "task.retry.delays_seconds"),
        ({"retry": pb.RetryPolicy(factor=float("inf"))}, "task.retry.factor"),
        ({"dependencies": [ID]}, "task.dependencies"),
        ({"metadata": {"k": "v" * 70_000}}, "task.metadata"),
        ({"payload": b"x" * (10 * 1024 * 1024 + 1)}, "task.payload"),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, dict) else None,
)
async def test_wrong_field_is_named(fields: dict[str, object], words: str) -> None:
    async with serving() as api:
        error = await refused(api.client.submit(**fields))

        assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert str(error.details()).startswith(words)
        assert trailing(error)["tq-outcome"] == "rejected"


async def test_every_wrong_field_is_named() -> None:
    async with serving() as api:
        bad = pb.TaskSpec(
            task_id="x",
            task_type="",
            priority=300,
            timeout_seconds=-1,
            dependencies=["y"],
            retry=pb.RetryPolicy(jitter=2),
            unique_ttl_seconds=1,
        )
        one = await refused(api.client.ask(pb.SubmitTaskRequest(task=bad)))
        fine = pb.TaskSpec(task_type="t")
        many = await refused(api.client.ask(pb.SubmitTasksRequest(tasks=[fine, bad, fine])))
        listing = pb.ListTasksRequest(limit=2_000, offset=200_000, cursor="x", queue="q" * 256)
        page = await refused(api.client.ask(listing))
        lookup = await refused(api.client.ask(pb.GetTaskStatusRequest(task_id="x", wait_seconds=-1)))

    fields = [
        "task_id",
        "timeout_seconds",
        "unique_ttl_seconds",
        "dependencies[0]",
        "retry.jitter",
        "task_type",
        "priority",
    ]
    assert set(invalid_fields(one)) == {f"task.{field}" for field in fields}
    assert set(invalid_fields(many)) == {f"tasks[1].{field}" for field in fields}
    assert set(invalid_fields(page)) == {"cursor", "limit", "offset", "queue"}
    assert set(invalid_fields(lookup)) == {"task_id", "wait_seconds"}


def invalid_fields(error: grpc.aio.AioRpcError) -> list[str]:
    """The fields that an error names."""
    assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
    return [text.partition(": ")[0] for text in str(error.details()).split("; ") if ": " in text]


async def test_largest_payload_goes_through() -> None:
    async with serving() as api:
        client = api.connect(options=[("grpc.max_receive_message_length", 32 * 1024 * 1024)])
        payload = b"x" * (10 * 1024 * 1024)
        task_id = await client.submit(payload=payload)

        assert (await client.status(task_id, with_payload=True)).payload == payload


async def test_waiting_for_a_task_is_answered_when_it_ends() -> None:
    async with serving() as api:
        task_id = await api.client.submit()
        waiting = asyncio.ensure_future(api.client.status(task_id, wait_seconds=300))
        await async_wait_until(lambda: api.server.open_stream_count)
        worker = await api.client.worker("echo")
        await worker.settle(await worker.delivery(), result=b"done")
        found = await waiting

        assert (found.status, found.result) == (pb.TASK_STATUS_COMPLETED, b"done")
        assert [attempt.outcome for attempt in found.attempts] == ["done"]


async def test_waiting_ends_in_time_for_the_callers_deadline() -> None:
    # The server sees a deadline one second away, while the client allows the full timeout.
    async with serving(ahead_ms=int(DEADLINE_S * 1000) - 1_000) as api:
        request = pb.GetTaskStatusRequest(task_id=await api.client.submit(), wait_seconds=300)
        found = await api.client.ask(request, timeout=DEADLINE_S)

        assert found.status == pb.TASK_STATUS_PENDING


async def test_wait_returns_at_once_for_a_finished_or_unknown_task() -> None:
    async with serving() as api:
        task_id = await api.client.submit()
        await api.client.ask(pb.CancelTaskRequest(task_id=task_id))
        ended = await api.client.status(task_id, wait_seconds=300)
        unknown = await refused(api.client.status(ID, wait_seconds=300))

        assert ended.status == pb.TASK_STATUS_CANCELLED
        assert unknown.code() == grpc.StatusCode.NOT_FOUND


async def test_cancelled_wait_is_not_leaked() -> None:
    async with serving() as api:
        task_id = await api.client.submit()
        waiting = asyncio.ensure_future(api.client.status(task_id, wait_seconds=300))
        await async_wait_until(lambda: api.server.open_stream_count == 1)
        waiting.cancel()

        await async_wait_until(lambda: api.server.open_stream_count == 0)


async def test_cancelling_follows_the_state_of_the_task() -> None:
    async with serving() as api:
        waiting = await api.client.submit()
        cancelled = await api.client.ask(pb.CancelTaskRequest(task_id=waiting))
        again = await refused(api.client.ask(pb.CancelTaskRequest(task_id=waiting)))
        running = await api.client.submit()
        worker = await api.client.worker("echo")
        await worker.delivery()
        unforced = await refused(api.client.ask(pb.CancelTaskRequest(task_id=running)))
        await api.client.ask(pb.CancelTaskRequest(task_id=running, force=True))
        abort = await worker.abort()

        assert cancelled.status == pb.TASK_STATUS_CANCELLED
        assert again.code() == unforced.code() == grpc.StatusCode.FAILED_PRECONDITION
        assert trailing(unforced)["tq-code"] == "INVALID_STATUS"
        assert abort.task_id == running


async def test_cursor_pagination() -> None:
    async with serving() as api:
        ids = [await api.client.submit(queue="q") for _ in range(5)]
        await api.client.submit(queue="other")
        first = await api.client.ask(pb.ListTasksRequest(queue="q", limit=2))
        await api.client.submit(queue="q")
        rest = await api.client.ask(pb.ListTasksRequest(queue="q", cursor=first.next_cursor))

        assert [task.task_id for task in [*first.tasks, *rest.tasks]] == ids[::-1]
        assert (first.total, first.limit, rest.limit, rest.next_cursor) == (5, 2, 100, "")


async def test_lists_are_filtered_by_status_and_type() -> None:
    async with serving() as api:
        await api.client.submit(task_type="a")
        later = await api.client.submit(task_type="a", delay_seconds=60)
        await api.client.submit(task_type="b", delay_seconds=60)
        wanted = pb.ListTasksRequest(status=pb.TASK_STATUS_SCHEDULED, task_type="a")
        found = await api.client.ask(wanted)

        assert [task.task_id for task in found.tasks] == [later]
        assert not found.tasks[0].HasField("payload_bytes"), "listing does not read payloads"


@pytest.mark.parametrize(
    ("request_", "words"),
    [
        (pb.ListTasksRequest(cursor="next"), "cursor"),
        (pb.ListTasksRequest(cursor="9" * 30), "cursor"),
        (pb.ListTasksRequest(limit=1_001), "limit"),
        (pb.ListTasksRequest(offset=100_001), "offset"),
        (pb.ListTasksRequest(status=77), "status"),  # type: ignore[arg-type]
        (pb.GetTaskStatusRequest(task_id="x"), "task_id"),
        (pb.GetTaskStatusRequest(task_id=ID, wait_seconds=301), "wait_seconds"),
        (pb.GetTaskStatusRequest(task_id=ID, wait_seconds=-1), "wait_seconds"),
        (pb.CancelTaskRequest(), "task_id"),
    ],
    ids=lambda value: None if isinstance(value, str) else str(value).strip()[:30],
)
async def test_invalid_query_field_is_named(request_: pb.ListTasksRequest, words: str) -> None:
    async with serving() as api:
        error = await refused(api.client.ask(request_))

        assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert str(error.details()).startswith(words)


async def test_statistics_count_by_state_queue_and_tier() -> None:
    async with serving() as api:
        for priority in (250, 150, 10):
            await api.client.submit(priority=priority, queue="q")
        await api.client.submit(delay_seconds=60)
        found = await api.client.ask(pb.GetStatsRequest())
        queues = {queue.queue: queue for queue in found.queues}

        assert (found.pending_count, found.scheduled_count, found.worker_count) == (3, 1, 0)
        depths = found.queue_depth_by_priority
        assert (depths.high, depths.normal, depths.low) == (1, 1, 1)
        assert (queues["q"].pending, list(queues["q"].unserved)) == (3, ["echo"])
        assert found.durability == "strict"


async def test_full_queue_returns_a_retry_delay() -> None:
    async with serving(limits=Limits(queue_depth_max=1)) as api:
        await api.client.submit()
        error = await refused(api.client.submit())
        found = trailing(error)

        assert error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert (found["tq-code"], found["tq-outcome"]) == ("QUEUE_DEPTH_EXCEEDED", "unavailable")
        assert found["tq-retry-after-ms"] == found["grpc-retry-pushback-ms"] == "1000"


async def test_update_changes_the_priority_and_runs_a_scheduled_task_now():
    async with serving() as api:
        ask = api.client.ask
        task_id = (await ask(pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="t", delay_seconds=60)))).task_id

        assert (
            await ask(pb.UpdateTaskRequest(task_id=task_id, priority=0))
        ).status == pb.TASK_STATUS_SCHEDULED
        assert (
            await ask(pb.UpdateTaskRequest(task_id=task_id, run_now=True))
        ).status == pb.TASK_STATUS_PENDING
        assert (await api.client.status(task_id)).priority == 0
        for invalid in ({}, {"priority": 256}):
            error = await refused(ask(pb.UpdateTaskRequest(task_id=task_id, **invalid)))
            assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
            assert "priority" in error.details()
