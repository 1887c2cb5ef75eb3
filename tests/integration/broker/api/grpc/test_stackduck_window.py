"""ConsumeJobs flow control, and which jobs count as lost when a consumer disconnects."""

import asyncio

import grpc
import pytest

from tests.integration.broker.api.grpc.serving import Serving, refused, serving
from tests.integration.broker.api.grpc.stackduck_calls import complete, enqueue, status_of
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.stackduck.grpc import servicer, window
from tq.broker.stackduck.grpc.window import WINDOW_JOBS_MAX, WINDOW_JOBS_MIN, JobWindow
from tq.model.task import CRASH_LIMIT


def pending(api: Serving) -> int:
    return api.engine.backend.measures().pending["stackduck"]


def test_window_follows_the_last_seconds_completions_up_to_its_limit() -> None:
    now_s = 0.0
    jobs = JobWindow(lambda: now_s)
    jobs.record_finished()
    assert jobs.size() == WINDOW_JOBS_MIN + 1
    for _ in range(2 * WINDOW_JOBS_MAX):
        jobs.record_finished()
    assert jobs.size() == WINDOW_JOBS_MAX
    now_s = 1.0
    assert jobs.size() == WINDOW_JOBS_MIN


async def test_headers_arrive_before_the_first_job() -> None:
    async with serving() as api:
        consumer = api.client.consume("mail")
        await asyncio.wait_for(consumer.initial_metadata(), DEADLINE_S)
        job_id = await enqueue(api)
        message = await consumer.read()
        consumer.cancel()

        assert (message.job.id, message.notification_type) == (job_id, "NewJob")


async def test_slow_consumer_leaves_the_backlog_to_others() -> None:
    async with serving() as api:
        ids = [await enqueue(api) for _ in range(100)]
        slow = api.client.consume("mail")
        first = [(await slow.read()).job.id for _ in range(40)]
        other = api.connect().consume("mail")
        second = [(await other.read()).job.id for _ in range(40)]

        assert (first, second, pending(api)) == (ids[:40], ids[40:80], 20)
        api.server.stop_accepting()
        assert (await refused(slow.read())).code() == grpc.StatusCode.UNAVAILABLE


async def test_each_recent_completion_widens_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "RATE_PERIOD_S", 3_600)

    async with serving() as api:
        ids = [await enqueue(api) for _ in range(70)]
        consumer = api.client.consume("mail")
        for _ in range(10):
            assert await complete(api, (await consumer.read()).job.id)

        assert [(await consumer.read()).job.id for _ in range(50)] == ids[10:60]
        assert pending(api) == 10
        consumer.cancel()


async def test_restarts_do_not_dead_letter_unread_jobs() -> None:
    async with serving() as api:
        ids = [await enqueue(api) for _ in range(60)]
        for done in range(1, CRASH_LIMIT + 2):
            consumer = api.client.consume("mail")
            assert await complete(api, (await consumer.read()).job.id)
            consumer.cancel()
            await async_wait_until(lambda done=done: pending(api) == len(ids) - done)

        assert {await status_of(api, job_id) for job_id in ids} == {"completed", "pending"}


async def test_only_the_job_that_crashes_its_consumers_is_dead_lettered() -> None:
    async with serving() as api:
        poison, *others = [await enqueue(api) for _ in range(10)]
        for _ in range(CRASH_LIMIT):
            consumer = api.client.consume("mail")
            assert [(await consumer.read()).job.id for _ in range(10)] == [poison, *others]
            consumer.cancel()
            await async_wait_until(lambda: pending(api) >= len(others))

        assert await status_of(api, poison) == "dead_letter"
        assert {await status_of(api, job_id) for job_id in others} == {"pending"}


async def test_consumer_that_finishes_nothing_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(servicer, "RENEW_INTERVAL_S", 0.02)

    with logged("warning") as log:
        async with serving() as api:
            consumer = api.client.consume("mail")
            for _ in range(WINDOW_JOBS_MIN):
                assert not log.lines("consumer_stalled")
                await enqueue(api)
            await async_wait_until(lambda: log.lines("consumer_stalled"))
            consumer.cancel()
