"""ConsumeJobs streams, and recovery of the jobs of disconnected consumers."""

import asyncio
from collections.abc import Sequence
from typing import Any

import grpc
import pytest

from tests.integration.broker.api.grpc.serving import STACKDUCK, refused, serving
from tests.integration.broker.api.grpc.stackduck_calls import (
    UNKNOWN,
    complete,
    dequeue,
    enqueue,
    fail,
    status_of,
)
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.stackduck.grpc import servicer, window
from tq.broker.storage.memory import MemoryStore
from tq.broker.tables import Table
from tq.messages import Extend, PauseQueue, Register, Submit
from tq.model.ids import from_text, to_text
from tq.model.task import TaskSpec
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb

LARGE = 1_000_000


async def test_consumer_needs_a_job_type() -> None:
    async with serving() as api:
        error = await refused(api.client.consume().read())

        assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert error.details() == "job_types cannot be empty"


async def test_notification_type_marks_existing_new_and_retried_jobs() -> None:
    async with serving() as api:
        waiting = [await enqueue(api) for _ in range(450)]
        consumer = api.client.consume("mail", "mail", "other")
        first = []
        for _ in waiting:
            first.append(await consumer.read())
            assert await complete(api, first[-1].job.id)
        fresh = await enqueue(api, job_type="other", max_retries=1, delay=1)
        second = await consumer.read()
        assert await fail(api, fresh, "boom")
        await api.pass_time(1_000)
        third = await consumer.read()
        consumer.cancel()

        assert [message.job.id for message in first] == waiting
        assert {message.notification_type for message in first} == {"ExistingJob"}
        assert (second.job.id, second.notification_type) == (fresh, "NewJob")
        assert (third.job.id, third.notification_type) == (fresh, "RetryJob")
        assert (third.job.retry_count, third.job.error_message) == (1, "boom")


async def test_batched_writes_are_flushed() -> None:
    async with serving() as api:
        waiting = [await enqueue(api) for _ in range(3)]
        consumer = api.client.consume("mail")
        async with asyncio.timeout(DEADLINE_S):
            received = [(await consumer.read()).job.id for _ in waiting]
            fresh = await asyncio.gather(*(enqueue(api) for _ in range(3)))
            received_later = [(await consumer.read()).job.id for _ in fresh]
        consumer.cancel()

        assert received == waiting
        assert sorted(received_later) == sorted(fresh)


async def test_scheduled_job_arrives_as_retry_job() -> None:
    async with serving() as api:
        consumer = api.client.consume("mail")
        await enqueue(api)
        await consumer.read()
        await enqueue(api, scheduled_at="2023-11-14T22:13:30Z")  # ten seconds from now
        for job in (await api.client.ask(pb.ListTasksRequest(status=pb.TASK_STATUS_IN_PROGRESS))).tasks:
            assert await complete(api, job.task_id)
        await api.pass_time(10_000)
        message = await consumer.read()
        consumer.cancel()

        assert message.notification_type == "RetryJob"


async def test_disconnected_consumer_can_complete_within_the_grace_period() -> None:
    async with serving() as api:
        job_id = await enqueue(api)
        consumer = api.client.consume("mail")
        await consumer.read()
        consumer.cancel()
        await async_wait_until(lambda: api.server.open_stream_count == 0)

        assert await complete(api, job_id)
        assert await status_of(api, job_id) == "completed"


async def test_new_jobs_go_only_to_connected_consumers() -> None:
    async with serving() as api:
        await enqueue(api)
        gone = api.client.consume("mail")
        await gone.read()
        await async_wait_until(lambda: api.engine.backend.measures().pending == {"stackduck": 0})
        gone.cancel()
        await async_wait_until(lambda: api.server.open_stream_count == 0)
        live = api.client.consume("mail")
        await live.read()  # the first job again, so this consumer has registered
        ids = [await enqueue(api) for _ in range(10)]
        notifications: dict[str, str] = {}
        while len(notifications) < len(ids):
            message = await live.read()
            if message.job.id in ids:
                notifications[message.job.id] = message.notification_type
        live.cancel()

        assert set(notifications.values()) == {"NewJob"}
        for job_id in ids:
            assert len((await api.client.status(job_id)).attempts) == 1


async def test_released_job_arrives_as_new_job() -> None:
    async with serving() as api:
        job_id = await enqueue(api)
        worker = await api.client.worker("mail", queues=["stackduck"])
        taken = await worker.delivery()
        consumer = api.client.consume("mail", "other")
        notification = "ExistingJob"
        while notification == "ExistingJob":
            await enqueue(api, job_type="other")
            notification = (await consumer.read()).notification_type
        await worker.send(capacity=0)
        await worker.settle(taken, cause=pb.Settlement.RELEASED)
        message = await consumer.read()
        consumer.cancel()
        worker.call.cancel()

        assert (message.job.id, message.notification_type) == (job_id, "NewJob")


async def test_job_of_a_dead_consumer_is_redelivered() -> None:
    async with serving() as api:
        job_id = await enqueue(api)
        consumer = api.client.consume("mail")
        await consumer.read()
        consumer.cancel()
        other = api.client.consume("mail")
        message = await other.read()
        other.cancel()

        assert (message.job.id, message.job.retry_count) == (job_id, 0)


async def test_unread_jobs_are_redelivered() -> None:
    async with serving() as api:
        payload = f'"{"x" * 200_000}"'
        ids = {await enqueue(api, payload=payload) for _ in range(20)}
        stuck = api.connect().consume("mail")
        await stuck.read()
        stuck.cancel()
        await async_wait_until(lambda: api.server.open_stream_count == 0)
        other = api.client.consume("mail")
        # One was read, and some may be on the wire; both come back when the grace is over.
        seen = {(await other.read()).job.id for _ in ids}
        other.cancel()

        assert seen == ids


async def test_two_consumers_share_the_jobs() -> None:
    async with serving() as api:
        one, two = api.client.consume("mail"), api.connect().consume("mail")
        await async_wait_until(lambda: api.server.open_stream_count == 2)
        ids = {await enqueue(api) for _ in range(20)}
        seen: list[str] = []
        tasks = [asyncio.ensure_future(reader(call, seen)) for call in (one, two)]
        await async_wait_until(lambda: len(seen) == len(ids))
        for task in tasks:
            task.cancel()
        one.cancel()
        two.cancel()

        assert sorted(seen) == sorted(ids)


async def reader(call: Any, seen: list[str]) -> None:
    while True:
        seen.append((await call.read()).job.id)


async def test_cancelled_job_is_taken_from_its_consumer() -> None:
    async with serving() as api:
        job_id = await enqueue(api)
        consumer = api.client.consume("mail")
        await consumer.read()
        await api.client.ask(pb.CancelTaskRequest(task_id=job_id, force=True))
        await api.until_settled(job_id)

        assert await complete(api, job_id)
        assert await status_of(api, job_id) == "cancelled"
        consumer.cancel()


async def test_task_with_a_non_json_payload_is_dead_lettered() -> None:
    async with serving() as api:
        spec = TaskSpec(from_text(UNKNOWN), "mail", b"\xff", queue="stackduck")
        await api.engine.call(Submit((spec, TaskSpec(bytes(16), "mail", b"[1]", queue="stackduck"))))
        consumer = api.client.consume("mail")
        message = await consumer.read()
        consumer.cancel()

        assert (message.job.id, message.job.payload) == (to_text(bytes(16)), "[1]")
        await api.until_settled(UNKNOWN)
        found = await api.client.status(UNKNOWN)
        assert found.status == pb.TASK_STATUS_DEAD_LETTER
        assert "not JSON" in found.state_reason


async def test_shutdown_ends_streams_and_releases_their_jobs() -> None:
    async with serving() as api:
        job_id, dequeued = await enqueue(api), await enqueue(api, job_type="other")
        await dequeue(api, "other")
        consumer = api.client.consume("mail")
        await consumer.read()
        api.server.stop_accepting()
        error = await refused(consumer.read())

        assert error.code() == grpc.StatusCode.UNAVAILABLE
        for each in (job_id, dequeued):
            found = await api.client.status(each)
            assert found.status == pb.TASK_STATUS_PENDING
            assert [attempt.outcome for attempt in found.attempts] == ["released"]


async def test_failure_to_read_the_backlog_uses_stackducks_message() -> None:
    async with serving() as api:
        api.service.drain()
        error = await refused(api.client.consume("mail").read())

        assert error.code() == grpc.StatusCode.INTERNAL
        assert error.details() == "Failed to check existing jobs"


async def test_buffered_jobs_keep_their_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(servicer, "RENEW_INTERVAL_S", 0.01)

    async with serving() as api:
        ids = [await enqueue(api, max_retries=0) for _ in range(5)]
        request = duck.ConsumeJobsRequest(worker_id="w", job_types=["mail"])
        api.raw(window=0).call(f"/{STACKDUCK}/ConsumeJobs", request.SerializeToString())
        for _ in range(3):
            # Only the second renewal is certain to start after the clock advanced.
            kept = api.counters.requests[Extend]
            await async_wait_until(lambda kept=kept: api.counters.requests[Extend] >= kept + 2)
            await api.pass_time(1_000_000)

        assert {await status_of(api, job_id) for job_id in ids} == {"in_progress"}


async def test_disconnect_during_registration_leaks_no_session() -> None:
    async with serving() as api:
        api.engine.log.holds = True
        consumer = api.client.consume("mail")
        await async_wait_until(lambda: api.counters.requests[Register] == 1)
        consumer.cancel()
        await async_wait_until(lambda: api.server.calls_count == 0)
        api.engine.log.commit_held()

        assert (await api.client.ask(pb.GetStatsRequest())).worker_count == 0


async def test_large_payloads_after_small_ones_are_loaded_on_demand(monkeypatch: pytest.MonkeyPatch) -> None:
    """Small jobs grow the claim size, which must not cause as many large payloads to be loaded."""
    monkeypatch.setattr(window, "WINDOW_JOBS_MIN", 1_000)
    read: set[bytes] = set()
    get_many = MemoryStore.get_many

    def noted(store: MemoryStore, table: Table, keys: Sequence[bytes]) -> list[bytes | None]:
        values = get_many(store, table, keys)
        if table is Table.PAYLOAD:
            read.update(key for key, value in zip(keys, values, strict=True) if len(value or b"") > LARGE)
        return values

    monkeypatch.setattr(MemoryStore, "get_many", noted)

    async with serving() as api:
        for size in [1] * 150 + [LARGE] * 40:
            await enqueue(api, payload=f'"{"x" * size}"')
        request = duck.ConsumeJobsRequest(worker_id="w", job_types=["mail"])
        api.raw(window=LARGE).call(f"/{STACKDUCK}/ConsumeJobs", request.SerializeToString())
        await async_wait_until(lambda: api.engine.backend.measures().pending["stackduck"] == 0)
        for _ in range(100):
            await api.engine.call(PauseQueue("unused"))

        assert 0 < len(read) < 30


async def test_large_jobs_are_claimed_a_few_at_a_time() -> None:
    async with serving() as api:
        payload = f'"{"x" * 1_000_000}"'
        ids = [await enqueue(api, payload=payload) for _ in range(30)]
        stuck = duck.ConsumeJobsRequest(worker_id="w", job_types=["mail"])
        api.raw(window=0).call(f"/{STACKDUCK}/ConsumeJobs", stuck.SerializeToString())
        await async_wait_until(lambda: api.engine.backend.measures().pending["stackduck"] < len(ids))
        reading = api.connect().consume("mail")
        seen = {(await reading.read()).job.id for _ in range(15)}
        reading.cancel()

        assert seen < set(ids)
