"""RabbitMQ's rejections produce actionable errors, and permanent ones are not retried."""

import asyncio
from collections.abc import Mapping, Sequence

import aio_pika
import pytest

from lab.servers import RabbitServer
from tests.system.integrations.rustq.places import Deployment, ended, serving
from tq.errors import BadRequest, BrokerUnavailable
from tq.integrations.rustq import AsyncQueue, JobOptions, JobStatus, WorkerOptions
from tq.integrations.rustq.rabbitmq import dispatcher
from tq.integrations.rustq.redis_storage import RedisStorage


class SmallMessageServer(RabbitServer):
    """A server that limits messages to 20 kB."""

    def _env(self) -> Mapping[str, str]:
        env = super()._env()
        (self.directory / "rabbitmq.conf").write_text("max_message_size = 20000\n")
        return env


@pytest.fixture(scope="module")
def small_url():
    with SmallMessageServer() as server:
        yield server.url


async def add_job(deployment: Deployment, amqp_url: str, timeout_s: float) -> None:
    async with AsyncQueue(deployment.name, deployment.redis_url, amqp_url, timeout=timeout_s) as queue:
        await queue.add("work", 1)


async def test_a_wrong_password_is_refused_at_once(deployment: Deployment) -> None:
    with pytest.raises(BadRequest, match="user name or the password"):
        await add_job(deployment, deployment.amqp_url.replace(":guest@", ":wrong@"), 3_600)


async def test_a_virtual_host_that_is_not_there_is_named(deployment: Deployment) -> None:
    with pytest.raises(BrokerUnavailable, match="virtual host 'no/such'"):
        await add_job(deployment, deployment.amqp_url + "no%2Fsuch", 1)


async def test_a_job_that_is_too_large_for_rabbitmq_is_refused_and_those_beside_it_are_added(
    deployment: Deployment,
    small_url: str,
) -> None:
    async with AsyncQueue(deployment.name, deployment.redis_url, small_url, timeout=3_600) as queue:
        large, *others = await asyncio.gather(
            queue.add("work", "x" * 10_000),
            *(queue.add("work", number) for number in range(5)),
            return_exceptions=True,
        )
        assert isinstance(large, BadRequest) and "max_message_size" in large.text
        assert all(isinstance(other, str) for other in others)


async def test_a_job_that_its_error_makes_too_large_for_rabbitmq_has_failed(
    deployment: Deployment, small_url: str
) -> None:
    async with AsyncQueue(deployment.name, deployment.redis_url, small_url) as queue:
        job_id = await queue.add("work", "x" * 4_600)

        async def work(_: object) -> None:
            raise ValueError("y" * 3_000)

        async with serving(queue, WorkerOptions(grace=0), work=work):
            await ended(queue, job_id, JobStatus.FAILED)


class PollCountingStorage(RedisStorage):
    """Counts the looks for jobs that did not arrive."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.looks = asyncio.Semaphore(0)

    async def take_overdue(self, queue: str, again_ms: int, limit: int) -> Sequence[str]:
        self.looks.release()
        return await super().take_overdue(queue, again_ms, limit)


async def test_a_job_that_is_too_large_to_be_queued_again_does_not_keep_the_others_from_it(
    deployment: Deployment, small_url: str, impatient: None
) -> None:
    storage = PollCountingStorage(deployment.redis_url)
    async with (
        deployment.queue() as before,
        AsyncQueue(deployment.name, "", small_url, storage=storage) as queue,
    ):
        options = JobOptions(timeout="1m")
        ids = await before.add_many("work", range(20), options)
        large = await before.add("work", "x" * 10_000, options)
        async with await aio_pika.connect(small_url) as connection:
            await (await connection.channel()).queue_delete(deployment.name)

        async def work(_: object) -> None: ...

        async with serving(queue, work=work) as worker:
            for job_id in ids:
                await ended(queue, job_id)
            while not storage.looks.locked():
                await storage.looks.acquire()
            for _ in range(5):
                await storage.looks.acquire()
            await ended(queue, await queue.add("work", 0, JobOptions(priority="low")))
        assert worker.get_metrics().duplicates == 0
        assert await queue.get_job_status(large) is JobStatus.PENDING


async def test_an_overdue_job_that_is_too_large_to_be_queued_again_does_not_end_the_worker(
    deployment: Deployment, small_url: str, impatient: None
) -> None:
    storage = PollCountingStorage(deployment.redis_url)
    async with (
        deployment.queue() as before,
        AsyncQueue(deployment.name, "", small_url, storage=storage) as queue,
        deployment.stores() as (redis, _),
    ):
        large = await before.add("work", "x" * 10_000, JobOptions(delay="1h"))
        late = await before.add("work", 1, JobOptions(delay="1h"))
        await redis.zadd(f"tq:rustq:due:{deployment.name}", {large: 1, late: 2})

        async def work(_: object) -> None: ...

        async with serving(queue, work=work):
            await ended(queue, late)
            for _ in range(3):
                await storage.looks.acquire()
            await ended(queue, await queue.add("work", 2))
        assert await queue.get_job_status(large) is JobStatus.PENDING


async def test_a_message_that_cannot_be_put_off_is_read_again(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "BUSY_MS", 50)

    async with deployment.queue() as queue, deployment.stores() as (redis, channel):
        await channel.declare_queue(f"{deployment.name}.tq.delay.50", durable=True)  # which would not delay
        job_id = await queue.add("work", 1)
        await redis.set(f"tq:rustq:lease:{job_id}", "another worker", px=200)

        async def work(_: object) -> None: ...

        async with serving(queue, WorkerOptions(grace=0), work=work):
            await ended(queue, job_id)
