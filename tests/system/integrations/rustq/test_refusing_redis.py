"""A Redis that answers and takes no writes is no job's fault: jobs in hand wait until it does."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import pytest

from tests.support.waiting import DEADLINE_S
from tests.system.integrations.rustq.places import Deployment, Seen, ended, serving
from tq.errors import BrokerUnavailable, OutcomeUnknown
from tq.integrations.rustq import (
    AsyncQueue,
    Claim,
    End,
    JobOptions,
    JobStatus,
    Verdict,
    WorkerOptions,
    redis_storage,
)
from tq.integrations.rustq.redis_storage import RedisStorage

REFUSING = pytest.mark.parametrize("setting", ["maxmemory", "min-replicas-to-write"])


class Watched(RedisStorage):
    """Tells when Redis has refused."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self._has_refused = asyncio.Event()

    async def refused(self) -> None:
        await asyncio.wait_for(self._has_refused.wait(), DEADLINE_S)

    async def begin_jobs(self, claims: Sequence[Claim], worker_id: str) -> Sequence[Verdict]:
        try:
            return await super().begin_jobs(claims, worker_id)
        except BrokerUnavailable:
            self._has_refused.set()
            raise

    async def end_jobs(self, ends: Sequence[End], worker_id: str) -> Sequence[bool]:
        try:
            return await super().end_jobs(ends, worker_id)
        except BrokerUnavailable:
            self._has_refused.set()
            raise


@REFUSING
async def test_jobs_wait_for_a_redis_that_takes_no_writes_and_none_is_set_aside(
    deployment: Deployment, setting: str
) -> None:
    storage = Watched(deployment.redis_url)
    async with deployment.queue(storage=storage) as queue, deployment.stores() as (redis, _):
        ids = await queue.add_many("work", range(3))
        seen = Seen()

        async def work(data: object) -> None:
            await seen(data)

        await redis.config_set(setting, 1)
        try:
            async with serving(queue, work=work) as worker:
                await storage.refused()
                await redis.config_set(setting, 0)
                for job_id in ids:
                    await ended(queue, job_id)
        finally:
            await redis.config_set(setting, 0)
        assert sorted(seen.data) == [0, 1, 2]  # type: ignore[type-var]
        assert worker.get_metrics().set_aside == 0


async def test_the_end_of_a_job_is_written_when_redis_takes_writes_again(deployment: Deployment) -> None:
    storage = Watched(deployment.redis_url)
    async with deployment.queue(storage=storage) as queue, deployment.stores() as (redis, _):
        job_id = await queue.add("work", 1)

        async def work(_: object) -> None:
            await redis.config_set("min-replicas-to-write", 1)

        try:
            async with serving(queue, WorkerOptions(concurrency=1), work=work):
                await storage.refused()
                await redis.config_set("min-replicas-to-write", 0)
                await ended(queue, job_id)
        finally:
            await redis.config_set("min-replicas-to-write", 0)


class SwallowsCancellation(Watched):
    """Swallows one cancellation, as a library's cleanup can."""

    async def end_jobs(self, ends: Sequence[End], worker_id: str) -> Sequence[bool]:
        if not self._has_refused.is_set():
            self._has_refused.set()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        raise BrokerUnavailable("Redis takes no writes")


async def test_a_worker_ends_though_a_refused_write_misses_its_cancellation(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tq.integrations.rustq.rabbitmq.worker.SETTLE_SECONDS", 0.1)

    async def fail(_: object) -> None:
        raise RuntimeError("to be written down")

    storage = SwallowsCancellation(deployment.redis_url)
    async with deployment.queue(storage=storage) as queue:
        job_id = await queue.add("work", 1, JobOptions(max_retries=0))
        async with serving(queue, WorkerOptions(grace=0.1), work=fail):
            await storage.refused()
        assert await queue.get_job_status(job_id) is JobStatus.PROCESSING


async def test_a_job_that_redis_may_have_taken_is_not_said_to_be_refused(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It reads what it was sent when it goes on, and workers look for delayed jobs there."""
    monkeypatch.setattr(redis_storage, "SOCKET_SECONDS", 0.2)

    async with deployment.queue(timeout="300ms") as queue:
        await queue.add("work", 0)
        deployment.redis_server.pause()
        try:
            with pytest.raises(OutcomeUnknown):
                await queue.add("work", 1, JobOptions(delay="1h"))
        finally:
            deployment.redis_server.resume()


async def test_a_job_is_said_to_be_refused_when_redis_is_not_there(deployment: Deployment) -> None:
    async with AsyncQueue(deployment.name, "redis://127.0.0.1:1", deployment.amqp_url, timeout=0.1) as queue:
        with pytest.raises(BrokerUnavailable):
            await queue.add("work", 1)
