"""The session pool behind DequeueJob."""

import asyncio
from unittest.mock import patch

import pytest

from tests.integration.broker.api.grpc.serving import Serving, serving
from tests.integration.broker.api.grpc.stackduck_calls import complete, dequeue, enqueue, status_of
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.stackduck.grpc import dequeues
from tq.messages import Claim, Register
from tq.proto import taskqueue_pb2 as pb


async def workers(api: Serving) -> int:
    return int((await api.client.ask(pb.GetStatsRequest())).worker_count)


async def until_workers(api: Serving, count: int) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while await workers(api) > count:
            continue


async def test_many_job_types_share_a_bounded_pool() -> None:
    async with serving() as api:
        for number in range(100):
            assert await dequeue(api, f"t{number}") is None

        assert await workers(api) <= 32


async def test_idle_session_without_leases_is_closed() -> None:
    async with serving(idle_s=0.02) as api:
        job_id = await enqueue(api, job_type="held")
        assert await dequeue(api, "held")
        assert await dequeue(api, "empty") is None
        assert api.counters.requests[Register] == 2
        await until_workers(api, 1)

        assert await status_of(api, job_id) == "in_progress"
        assert await complete(api, job_id)
        assert await status_of(api, job_id) == "completed"
        await until_workers(api, 0)
        assert await dequeue(api, "empty") is None, "and it is opened again"


async def test_pool_size_does_not_limit_running_job_types(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dequeues, "SESSIONS_MAX", 2)

    async with serving() as api:
        types = [f"t{number}" for number in range(7)]
        ids = [await enqueue(api, job_type=each) for each in types]
        taken = [await dequeue(api, each) for each in types]
        assert [job and job.id for job in taken] == ids
        assert await workers(api) == 2
        assert [await dequeue(api, each) for each in types] == [None] * len(types)

        for job_id in ids:
            assert await complete(api, job_id)
            found = await api.client.status(job_id)
            assert found.status == pb.TASK_STATUS_COMPLETED
            assert len(found.attempts) == 1, "changing a session's type must keep its leases"


async def test_concurrent_dequeues_each_get_their_own_type(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dequeues, "SESSIONS_MAX", 3)

    async with serving() as api:
        types = [f"t{number % 10}" for number in range(40)]
        ids = {await enqueue(api, job_type=each) for each in types}
        jobs = await asyncio.gather(*(dequeue(api, each) for each in types))

        assert {job.id for job in jobs if job} == ids
        assert [job.job_type for job in jobs if job] == types
        assert await workers(api) == 3


async def test_invalid_job_type_is_rejected_without_opening_a_session() -> None:
    async with serving() as api:
        with pytest.raises(AssertionError, match="1 to 255 characters"):
            await dequeue(api, "x" * 256)

        assert await workers(api) == 0
        assert await dequeue(api) is None


async def test_job_is_released_when_its_dequeue_is_cancelled() -> None:
    async with serving() as api:
        assert await dequeue(api) is None
        job_id = await enqueue(api)
        api.engine.log.holds = True
        leaving = asyncio.ensure_future(dequeue(api))
        await async_wait_until(lambda: api.counters.requests[Claim] == 2)
        leaving.cancel()
        await async_wait_until(lambda: api.server.calls_count == 0)
        api.engine.log.commit_held()
        await api.until_settled(job_id)

        job = await dequeue(api)
        assert job is not None
        assert (job.id, job.retry_count) == (job_id, 0)


@pytest.mark.parametrize("is_last_cancelled", [False, True])
async def test_waiting_dequeues_share_one_claim(is_last_cancelled: bool, monkeypatch) -> None:
    monkeypatch.setattr(dequeues, "SESSIONS_MAX", 2)  # it limits job types, not calls
    async with serving() as api:
        assert await dequeue(api) is None
        job_ids = [await enqueue(api) for _ in range(9)]
        api.engine.log.holds = True
        calls = []
        with patch.object(dequeues, "task_type_of", wraps=dequeues.task_type_of) as arrival:
            for _ in range(8):  # the first claims alone, and the others queue in this order
                calls.append(asyncio.ensure_future(dequeue(api)))
                await async_wait_until(lambda: arrival.call_count == len(calls))
                await async_wait_until(lambda: api.counters.requests[Claim] == 2)
        api.engine.log.commit_held()
        api.engine.log.holds = True
        await async_wait_until(lambda: api.counters.requests[Claim] == 3)
        if is_last_cancelled:
            await calls[0]
            calls.pop().cancel()
            await async_wait_until(lambda: api.server.calls_count == 6)
        api.engine.log.commit_held()

        assert [job.id for job in await asyncio.gather(*calls)] == job_ids[: len(calls)]
        assert api.counters.requests[Claim] == 3
        await api.until_settled(job_ids[len(calls)])
        assert (await dequeue(api)).id == job_ids[len(calls)]


async def test_cancellation_during_registration_leaks_no_session() -> None:
    async with serving(idle_s=0.02) as api:
        api.engine.log.holds = True
        leaving = asyncio.ensure_future(dequeue(api))
        await async_wait_until(lambda: api.counters.requests[Register] == 1)
        leaving.cancel()
        await async_wait_until(lambda: api.server.calls_count == 0)
        api.engine.log.commit_held()

        await until_workers(api, 0)
