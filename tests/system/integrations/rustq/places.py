"""Where a test's queue is, and a worker that serves it while a block runs."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import aio_pika
from redis.asyncio import Redis

from lab.servers import RabbitServer, RedisServer
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.integrations.rustq import AsyncQueue, AsyncWorker, JobOptions, JobStatus, WorkerOptions
from tq.integrations.rustq.redis_storage import RedisStorage


class Place:
    """A queue's name and addresses."""

    def __init__(self, name: str, redis_url: str, amqp_url: str) -> None:
        self.name = name
        self.redis_url = redis_url
        self.amqp_url = amqp_url

    def queue(self, **options: object) -> AsyncQueue:
        return AsyncQueue(self.name, self.redis_url, self.amqp_url, **options)  # type: ignore[arg-type]


class Deployment(Place):
    """One in RabbitMQ and Redis, with a way to both that knows nothing of tq."""

    def __init__(self, name: str, redis: RedisServer, rabbit: RabbitServer) -> None:
        super().__init__(name, redis.url, rabbit.url)
        self.redis_server = redis
        self.rabbit_server = rabbit

    @asynccontextmanager
    async def stores(self) -> AsyncIterator[tuple[Redis, aio_pika.abc.AbstractChannel]]:
        """Redis and a channel, as somebody else's program has them."""
        redis = Redis.from_url(self.redis_url)
        async with await aio_pika.connect(self.amqp_url) as connection:
            channel = await connection.channel()
            try:
                yield redis, channel
            finally:
                await channel.close()
                await redis.aclose()


@asynccontextmanager
async def serving(
    queue: AsyncQueue, options: WorkerOptions | None = None, **handlers: Callable[[object], object]
) -> AsyncIterator[AsyncWorker]:
    """A worker with these handlers, async or plain, until the block ends; then it has drained."""
    worker = queue.create_worker(options or WorkerOptions(concurrency=4))
    for job_type, handler in handlers.items():
        if inspect.iscoroutinefunction(handler):
            worker.process_async(job_type, handler)
        else:
            worker.process_sync(job_type, handler)
    running = asyncio.create_task(worker.run())
    try:
        yield worker
    finally:
        worker.close()
        await asyncio.wait_for(running, DEADLINE_S)


async def ended(queue: AsyncQueue, job_id: str, status: JobStatus = JobStatus.COMPLETED) -> None:
    """Return when the job's status is this one."""

    async def is_so() -> bool:
        return await queue.get_job_status(job_id) is status

    await async_wait_until(is_so, what=f"{job_id} {status}")


async def add_lost_delayed_job(queue: AsyncQueue, channel: aio_pika.abc.AbstractChannel, data: object) -> str:
    """Add a job of the type `work`, and delete the delay queue that has its message."""
    job_id = await queue.add("work", data, JobOptions(delay="200ms"))
    await channel.queue_delete(f"{queue.name}.tq.delay.200")
    return job_id


class Seen:
    """A handler that notes what it was given."""

    def __init__(self) -> None:
        self.data: list[object] = []
        self._news = asyncio.Event()

    async def __call__(self, data: object) -> None:
        self.data.append(data)
        self._news.set()

    async def count(self, number: int) -> list[object]:
        """What was seen, as soon as there is so much."""
        async with asyncio.timeout(DEADLINE_S):
            while len(self.data) < number:
                self._news.clear()
                await self._news.wait()
        return self.data


class FirstStorage:
    """A plugin that has only the required methods of `JobStorage`."""

    REQUIRED = (
        *("store_jobs", "get_job", "get_job_status", "begin_jobs", "renew_leases", "end_jobs", "forget_jobs"),
        *("take_overdue", "ids", "get_documents", "get_job_types", "get_job_count_by_status"),
        *("health_check", "close"),
    )

    def __init__(self, url: str) -> None:
        redis = RedisStorage(url)
        for name in self.REQUIRED:
            setattr(self, name, getattr(redis, name))
