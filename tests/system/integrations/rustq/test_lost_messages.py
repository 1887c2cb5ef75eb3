"""What RabbitMQ loses, the record brings back; and what it did not lose is not run twice for it."""

import asyncio
from collections.abc import Sequence

import aio_pika
import pytest

from tests.support.waiting import DEADLINE_S
from tests.system.integrations.rustq import rust
from tests.system.integrations.rustq.places import Deployment, Seen, add_lost_delayed_job, ended, serving
from tests.system.integrations.rustq.watched import Watched
from tq.integrations.rustq import End, JobOptions, JobStatus, WorkerOptions
from tq.integrations.rustq.rabbitmq import losses, recovery
from tq.integrations.rustq.rabbitmq import worker as deployment_worker
from tq.integrations.rustq.rabbitmq.connection import AmqpConnection
from tq.integrations.rustq.rabbitmq.consumer import Subscription
from tq.integrations.rustq.redis_storage import RedisStorage


async def test_a_delayed_job_whose_message_was_lost_on_its_way_runs_all_the_same(
    deployment: Deployment, impatient: None
) -> None:
    async with deployment.queue() as queue, deployment.stores() as (_, channel):
        job_id = await queue.add("work", 1, JobOptions(delay="200ms"))
        await channel.queue_delete(f"{deployment.name}.tq.delay.200")
        seen = Seen()

        async def work(data: object) -> None:
            await seen(data)

        async with serving(queue, work=work):
            await ended(queue, job_id)
        assert seen.data == [1]


async def test_only_pending_jobs_whose_time_is_over_are_looked_for_and_again_only_later(
    deployment: Deployment,
) -> None:
    storage = RedisStorage(deployment.redis_url)
    async with deployment.queue(storage=storage) as queue:
        late = await queue.add("work", 1, JobOptions(delay="1h"))
        ready = await queue.add("work", 2)
        redis = storage._redis
        assert await redis.zscore(f"tq:rustq:due:{deployment.name}", ready) is None
        assert await storage.take_overdue(deployment.name, 60_000, 10) == []
        await redis.zadd(f"tq:rustq:due:{deployment.name}", {late: 1, "ended": 1})
        await redis.set("job:status:ended", JobStatus.COMPLETED.value)

        assert await storage.take_overdue(deployment.name, 60_000, 10) == [late]
        assert await storage.take_overdue(deployment.name, 60_000, 10) == []
        assert await redis.zscore(f"tq:rustq:due:{deployment.name}", "ended") is None


async def test_requeued_overdue_job_is_not_reported_until_it_is_watched_again(deployment: Deployment) -> None:
    storage = RedisStorage(deployment.redis_url)
    async with deployment.queue(storage=storage) as queue:
        key = f"tq:rustq:due:{deployment.name}"
        ids = await queue.add_many("work", range(2), JobOptions(delay="1h"))
        await storage._redis.zadd(key, dict.fromkeys(ids, 1))
        assert sorted(await storage.take_overdue(deployment.name, 60_000, 10)) == sorted(ids)
        retry = End(ids[1], JobStatus.PENDING, next_retry=1, queue=deployment.name, watch_ms=1)
        assert await storage.end_jobs([retry], "worker") == [True]

        await storage.forget_overdue(deployment.name, ids)

        assert await storage._redis.zrange(key, 0, -1) == [ids[1].encode()]


async def test_what_is_no_job_among_the_delayed_ones_is_passed_over(deployment: Deployment) -> None:
    storage = RedisStorage(deployment.redis_url)
    async with deployment.queue(storage=storage) as queue:
        job_id = await queue.add("work", 1, JobOptions(delay="1h"))
        redis = storage._redis
        other = f"{deployment.name}-other"
        await redis.lpush(f"job:status:{other}", "what")
        await redis.set(b"job:status:\xff\xfe", "Pending")
        due = {other.encode(): 1, b"\xff\xfe": 2, job_id.encode(): 3}
        await redis.zadd(f"tq:rustq:due:{deployment.name}", due)

        assert await storage.take_overdue(deployment.name, 60_000, 10) == [job_id]


def start_consumers_between_counts(monkeypatch: pytest.MonkeyPatch, storage: Watched, main: str) -> None:
    """The worker starts its consumers just after a check has counted the main queue's."""
    counts, consume = AmqpConnection.counts, Subscription.consume
    is_counted, is_consuming = asyncio.Event(), asyncio.Event()
    last = {}

    async def count_and_wait(link, queue):
        found = await counts(link, queue)
        if asyncio.current_task() is storage.looking:
            if queue == main and last.get("queue") == f"{main}.tq.low":
                is_counted.set()
                await is_consuming.wait()
            last["queue"] = queue
        return found

    async def wait_and_consume(subscription, source):
        await is_counted.wait()
        await consume(subscription, source)
        is_consuming.set()

    monkeypatch.setattr(AmqpConnection, "counts", count_and_wait)
    monkeypatch.setattr(Subscription, "consume", wait_and_consume)


@pytest.mark.parametrize(
    ("status", "starts_late"), [("Pending", False), ("Processing", False), ("Pending", True)]
)
async def test_what_a_rust_worker_holds_is_not_queued_again(
    deployment: Deployment, impatient: None, monkeypatch: pytest.MonkeyPatch, status: str, starts_late: bool
) -> None:
    """It takes all there is, whether it has room or not, and runs whatever comes."""

    storage = Watched(deployment.redis_url)
    if starts_late:
        start_consumers_between_counts(monkeypatch, storage, deployment.name)
    async with deployment.queue(storage=storage) as queue, deployment.stores() as (redis, channel):
        held: asyncio.Queue[aio_pika.abc.AbstractIncomingMessage] = asyncio.Queue()
        main = await rust.declare_main(channel, deployment.name)
        await main.consume(held.put)
        job_id = await queue.add("work", 1, JobOptions(delay="10ms"))
        message = await held.get()
        await rust.update_status(redis, job_id, status)
        seen = Seen()

        async def work(data: object) -> None:
            await seen(data)

        async with serving(queue, WorkerOptions(concurrency=2, num_workers=2), work=work):
            await storage.looked()
        await rust.update_status(redis, job_id, "Completed")
        await message.ack()
        assert held.empty()
        assert not seen.data


@pytest.mark.parametrize("was_served", [False, True])
async def test_a_new_worker_does_not_republish_what_a_rust_worker_holds(
    deployment: Deployment, impatient: None, was_served: bool
) -> None:
    storage = Watched(deployment.redis_url)
    async with deployment.queue(storage=storage) as queue, deployment.stores() as (_, channel):

        async def work(_: object) -> None: ...

        if was_served:
            async with serving(queue, work=work):
                await ended(queue, await queue.add("work", 0))
            for name in ("", ".tq.dead"):
                await channel.queue_delete(deployment.name + name)
        held: asyncio.Queue[aio_pika.abc.AbstractIncomingMessage] = asyncio.Queue()
        main = await rust.declare_main(channel, deployment.name)
        await main.consume(held.put)
        job_id = await queue.add("work", 1, JobOptions(timeout="1m"))
        await held.get()

        storage.is_due = True
        async with serving(queue, work=work):
            await storage.looked()
        assert held.empty()
        assert await queue.get_job_status(job_id) is JobStatus.PENDING


async def test_a_backlog_is_not_read_and_a_lost_delayed_job_returns_once_after_it(
    deployment: Deployment, impatient: None
) -> None:
    storage = Watched(deployment.redis_url)
    async with deployment.queue(storage=storage) as queue, deployment.stores() as (_, channel):
        started, go = Seen(), asyncio.Event()

        async def work(data: object) -> None:
            await started(data)
            await go.wait()

        async with serving(queue, WorkerOptions(concurrency=1), work=work) as worker:
            await queue.add("work", 0)
            await started.count(1)
            await storage.checked()  # a new queue counts as deleted, and its first check may read it
            ids = await queue.add_many("work", range(1, 4))
            ids += await queue.add_many("work", range(4, 6), JobOptions(delay="10ms"))
            ids.append(await add_lost_delayed_job(queue, channel, 6))
            await storage.looked()
            waiting = await (await channel.declare_queue(deployment.name, passive=True)).get()
            await waiting.nack()
            go.set()
            for job_id in ids:
                await ended(queue, job_id)
        assert not waiting.redelivered
        assert sorted(started.data) == list(range(7))  # type: ignore[type-var]
        assert worker.get_metrics().completed == 7


async def test_a_job_that_was_queued_twice_and_fails_for_good_runs_once(deployment: Deployment) -> None:
    async with deployment.queue() as queue, deployment.stores() as (redis, channel):
        job_id = await queue.add("work", 1, JobOptions(max_retries=0))
        copy = aio_pika.Message(await redis.get(f"job:data:{job_id}"), headers=dict(recovery.COPY))
        await channel.default_exchange.publish(copy, deployment.name)
        seen = Seen()

        async def work(data: object) -> None:
            await seen(data)
            if data == 1:
                raise ValueError

        async with serving(queue, WorkerOptions(concurrency=1), work=work):
            await ended(queue, job_id, JobStatus.FAILED)
            await ended(queue, await queue.add("work", 2))
        assert seen.data == [1, 2]


async def test_jobs_of_a_lost_queue_are_republished_once_by_several_workers(
    deployment: Deployment, impatient: None
) -> None:
    async with deployment.queue() as queue, deployment.stores() as (_, channel):
        ids = await queue.add_many("work", range(20), JobOptions(timeout="1m"))
        await channel.queue_delete(deployment.name)

        async def work(_: object) -> None: ...

        async with serving(queue, work=work) as one, serving(queue, work=work) as other:
            for job_id in ids:
                await ended(queue, job_id)
            await ended(queue, await queue.add("work", 0, JobOptions(priority="low")))
        assert one.get_metrics().duplicates == other.get_metrics().duplicates == 0


class Stuck(RedisStorage):
    """Reads so many lots of jobs, if that is said, and then none."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.lots_left = -1
        self._is_stuck = asyncio.Event()

    async def get_documents(self, job_ids: Sequence[str]) -> Sequence[tuple[bytes | None, JobStatus | None]]:
        if not self.lots_left:
            self._is_stuck.set()
            await asyncio.Event().wait()
        self.lots_left -= 1
        return await super().get_documents(job_ids)

    async def stuck(self) -> None:
        await asyncio.wait_for(self._is_stuck.wait(), DEADLINE_S)


@pytest.mark.parametrize("was_there", [False, True])
async def test_jobs_of_a_lost_queue_run_though_the_worker_dies_that_queues_them_again(
    deployment: Deployment, impatient: None, monkeypatch: pytest.MonkeyPatch, was_there: bool
) -> None:
    """was_there: it had served the queue, and so takes jobs that name none for its own."""
    monkeypatch.setattr(recovery, "REQUEUE_BATCH_MAX", 1)
    monkeypatch.setattr(losses, "RECOVERY_LEASE_MS", 500)
    monkeypatch.setattr(deployment_worker, "OPEN_SECONDS", 0.1)

    storage = Stuck(deployment.redis_url)
    async with (
        deployment.queue(storage=storage) as queue,
        deployment.queue() as other,
        deployment.stores() as (_, channel),
    ):
        started = Seen()

        async def busy(data: object) -> None:
            await started(data)
            await asyncio.Event().wait()

        async def work(_: object) -> None: ...

        async def lose_jobs(options: JobOptions) -> list[str]:
            ids = await queue.add_many("work", range(3), options)
            storage.lots_left = 1
            await channel.queue_delete(deployment.name)
            return ids

        if not was_there:
            ids = await lose_jobs(JobOptions(timeout="1m"))
        async with serving(queue, WorkerOptions(concurrency=1, grace=0), busy=busy, work=work):
            if was_there:
                await queue.add("busy", 0)
                await started.count(1)
                ids = await lose_jobs(JobOptions())
            await storage.stuck()

        async with serving(other, work=work):
            for job_id in ids:
                await ended(other, job_id)
