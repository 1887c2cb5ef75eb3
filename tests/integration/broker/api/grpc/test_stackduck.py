"""StackDuck's unary calls on the native backend."""

from typing import Any

import grpc
import pytest

from tests.integration.broker.api.grpc.serving import refused, serving
from tests.integration.broker.api.grpc.stackduck_calls import (
    NOW_S,
    UNKNOWN,
    complete,
    dequeue,
    enqueue,
    fail,
    retry,
    status_of,
)
from tq.broker.admission.limits import Limits
from tq.model.task import ERROR_CHARS_MAX, lease_ms
from tq.proto import stackduck_pb2 as duck

# ---------------------------------------------------------------- enqueue

CLAMPED = [
    ({}, {"priority": 2, "max_retries": 0, "delay": 30}),
    ({"priority": 1, "max_retries": 3, "delay": 3_600}, {"priority": 1, "max_retries": 3, "delay": 3_600}),
    ({"priority": 3, "max_retries": 1, "delay": 1}, {"priority": 3, "max_retries": 1, "delay": 1}),
    ({"priority": 4, "max_retries": 4, "delay": 3_601}, {"priority": 2, "max_retries": 2, "delay": 30}),
    ({"priority": -1, "max_retries": -1, "delay": -1}, {"priority": 2, "max_retries": 2, "delay": 30}),
]


@pytest.mark.parametrize(("sent", "shown"), CLAMPED, ids=["unset", "highest", "lowest", "above", "below"])
async def test_numbers_out_of_range_are_silently_replaced(
    sent: dict[str, int], shown: dict[str, int]
) -> None:
    async with serving() as api:
        await enqueue(api, **sent)
        job = await dequeue(api)

        assert job is not None
        assert {name: getattr(job, name) for name in shown} == shown


async def test_job_is_shown_as_it_was_queued() -> None:
    async with serving() as api:
        job_id = await enqueue(api, payload='{"to": "x", "at": 1.0}', priority=1)
        api.engine.clock.advance(5_000)
        job = await dequeue(api)

        assert job == duck.GrpcJob(
            id=job_id,
            job_type="mail",
            payload='{"at":1.0,"to":"x"}',
            status="Queued",
            priority=1,
            delay=30,
            created_at=NOW_S,
            updated_at=NOW_S,
        )
        assert job_id[14] == "4", "StackDuck's ids are random UUIDs"


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"payload": ""}, "Invalid JSON payload: "),
        ({"payload": "{", "scheduled_at": "x"}, "Invalid JSON payload: "),
        ({"scheduled_at": "2026-01-01"}, "Invalid scheduled_at format: "),
    ],
    ids=["payload", "payload-first", "time"],
)
async def test_wrong_payload_or_time_is_an_invalid_argument(fields: dict[str, str], text: str) -> None:
    async with serving() as api:
        error = await refused(enqueue(api, **fields))

        assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert str(error.details()).startswith(text)


async def test_other_failures_are_ok_without_success() -> None:
    async with serving(limits=Limits(queue_depth_max=1)) as api:
        long = await api.client.duck(duck.EnqueueJobRequest(job_type="a" * 256, payload="1"))
        await enqueue(api)
        full = await api.client.duck(duck.EnqueueJobRequest(job_type="a", payload="1"))

        for answer in (long, full):
            assert (answer.job_id, answer.success) == ("", False)
            assert answer.error_message.startswith("Job Error: Failed to insert job into Postgres: ")


@pytest.mark.parametrize("job_type", ["", "a b", "50%", "a\nb", "é"])
async def test_any_string_is_a_valid_job_type(job_type: str) -> None:
    async with serving() as api:
        job_id = await enqueue(api, job_type=job_type)
        job = await dequeue(api, job_type)

        assert job is not None
        assert (job.id, job.job_type) == (job_id, job_type)


async def test_blank_time_is_now_and_a_past_one_is_due() -> None:
    async with serving() as api:
        await enqueue(api, scheduled_at="  ")
        await enqueue(api, scheduled_at="1960-01-01T00:00:00Z")

        assert await dequeue(api)
        assert await dequeue(api)


# ---------------------------------------------------------------- order and time


async def test_jobs_are_dispatched_by_priority_then_fifo() -> None:
    async with serving() as api:
        ids = {
            (priority, number): await enqueue(api, priority=priority)
            for number in range(2)
            for priority in (3, 2, 1)
        }
        taken = [job.id for _ in ids if (job := await dequeue(api))]

        assert taken == [ids[place] for place in sorted(ids)]


async def test_scheduled_job_is_not_dispatched_early() -> None:
    async with serving() as api:
        job_id = await enqueue(api, scheduled_at="2023-11-14T22:14:20Z")  # a minute from now
        early = await dequeue(api)
        await api.pass_time(60_000)
        consumer = api.client.consume("mail")
        message = await consumer.read()
        consumer.cancel()

        assert early is None
        assert (message.job.id, message.job.scheduled_at) == (job_id, NOW_S + 60)


async def test_queue_without_a_due_job_is_success_without_a_job() -> None:
    async with serving() as api:
        await enqueue(api, job_type="other")

        assert await dequeue(api) is None


# ---------------------------------------------------------------- completion


async def test_complete_is_idempotent() -> None:
    async with serving() as api:
        job_id = await enqueue(api)
        await dequeue(api)

        assert [await complete(api, job_id), await complete(api, job_id.upper())] == [True, True]
        assert await status_of(api, job_id) == "completed"


@pytest.mark.parametrize("call", [complete, fail, retry], ids=["complete", "fail", "retry"])
@pytest.mark.parametrize("job_id", ["", "no uuid", UNKNOWN])
async def test_unknown_job_returns_success_false(call: Any, job_id: str) -> None:
    async with serving() as api:
        assert await call(api, job_id) is False


async def test_failed_job_runs_again_after_its_delay_until_its_retries_are_used_up() -> None:
    async with serving() as api:
        job_id = await enqueue(api, max_retries=2, delay=10)
        seen = []
        for delay_s in (10, 20):
            job = await dequeue(api)
            assert job is not None
            seen.append((job.retry_count, job.error_message, job.scheduled_at))
            assert await fail(api, job_id, f"after {delay_s}")
            await api.pass_time(delay_s * 1000 - 1)
            assert await dequeue(api) is None
            await api.pass_time(1)
            await api.until_due(job_id)
        job = await dequeue(api)
        assert job is not None
        seen.append((job.retry_count, job.error_message, job.scheduled_at))
        assert await fail(api, job_id)

        assert seen == [(0, "", 0), (1, "after 10", NOW_S + 10), (2, "after 20", NOW_S + 30)]
        assert await status_of(api, job_id) == "dead_letter"


async def test_job_without_retries_is_dead_lettered_on_first_failure() -> None:
    async with serving() as api:
        job_id = await enqueue(api, max_retries=0)
        await dequeue(api)

        assert await fail(api, job_id)
        assert await status_of(api, job_id) == "dead_letter"


async def test_retry_ignores_the_limit_and_requeues_dead_letters() -> None:
    async with serving() as api:
        job_id = await enqueue(api, max_retries=0, delay=10)
        await dequeue(api)
        assert await retry(api, job_id)
        waiting = await status_of(api, job_id)
        await api.pass_time(10_000)
        await api.until_due(job_id)
        assert await dequeue(api)
        assert await fail(api, job_id)
        dead = await status_of(api, job_id)
        assert await retry(api, job_id)

        assert (waiting, dead, await status_of(api, job_id)) == ("scheduled", "dead_letter", "pending")
        assert await dequeue(api)
        assert await complete(api, job_id)
        assert not await retry(api, job_id)


@pytest.mark.parametrize("end", [fail, retry])
async def test_error_message_is_truncated_as_in_other_apis(end: Any) -> None:
    async with serving() as api:
        job_id = await enqueue(api)
        await dequeue(api)
        assert await end(api, job_id, "e" * (ERROR_CHARS_MAX + 1))
        assert (await api.client.status(job_id)).error == "e" * ERROR_CHARS_MAX


async def test_completing_a_pending_job_cancels_it() -> None:
    async with serving() as api:
        job_id = await enqueue(api)

        assert await fail(api, job_id), "failing a pending job is a no-op"
        assert await status_of(api, job_id) == "pending"
        assert await complete(api, job_id)
        assert await status_of(api, job_id) == "cancelled"


async def test_dequeued_job_times_out_after_30_minutes() -> None:
    async with serving() as api:
        job_id = await enqueue(api, max_retries=1)
        await dequeue(api)
        await api.pass_time(lease_ms(1_800_000) + 1_000)
        await api.until_settled(job_id)
        await api.pass_time(30_000)
        await api.until_due(job_id)
        job = await dequeue(api)

        assert job is not None
        assert (job.id, job.retry_count) == (job_id, 1)
        assert await complete(api, job_id)
        assert await status_of(api, job_id) == "completed"


async def test_dequeue_retried_job_succeeds_only_with_a_job() -> None:
    async with serving() as api:
        with_job = await api.client.duck(duck.DequeueRetriedJobRequest(job=duck.GrpcJob(id="x")))
        without = await api.client.duck(duck.DequeueRetriedJobRequest())

        assert (with_job.success, without.success) == (True, False)
