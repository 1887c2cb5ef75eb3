"""An imitation of rustq's Rust producer and worker, as of revision b750655, without importing tq.

The bytes match what serde writes. aio-pika and redis stand in for lapin and redis-rs.
"""

import asyncio
import json
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

import aio_pika
from aio_pika.abc import AbstractChannel, AbstractIncomingMessage, AbstractQueue
from aiormq.exceptions import AMQPError, ChannelInvalidStateError
from redis.asyncio import Redis

KEYS = (
    "id",
    "job_type",
    "payload",
    "status",
    "created_at",
    "updated_at",
    "retry_count",
    "max_retries",
    "last_error",
    "backoff",
)

PRODUCED = (
    b'{"id":"0b0e7f5c-6c55-4b43-9f0c-2f1a3c7f9d11","job_type":"send_email",'
    b'"payload":[123,34,116,111,34,58,34,97,64,98,46,99,34,44,34,110,34,58,55,125],'
    b'"status":"Pending","created_at":1735689600,"updated_at":1735689600,"retry_count":0,"max_retries":3,'
    b'"last_error":null,"backoff":{"Exponential":{"secs":1,"nanos":0}}}'
)
"""A job as a Rust producer publishes and stores it; its data is {"to":"a@b.c","n":7}."""
RETRIED = (
    b'{"id":"0b0e7f5c-6c55-4b43-9f0c-2f1a3c7f9d11","job_type":"send_email",'
    b'"payload":[123,34,116,111,34,58,34,97,64,98,46,99,34,44,34,110,34,58,55,125],'
    b'"status":"Pending","created_at":1735689600,"updated_at":1735689607,"retry_count":1,"max_retries":3,'
    b'"last_error":"Handler error: SMTP said \\"no\\"","backoff":{"Exponential":{"secs":1,"nanos":0}}}'
)
"""The same after its first failure, as a Rust worker publishes it into the retry queue."""
DATA = {"to": "a@b.c", "n": 7}
STATUSES = ("Pending", "Processing", "Completed", "Failed", "Cancelled")
CONSUMERS = 3


class RustJob(NamedTuple):
    """What a Rust worker understands of a body. It takes what serde takes and nothing else."""

    id: str
    job_type: str
    payload: bytes
    status: str
    created_at: int
    updated_at: int
    retry_count: int
    max_retries: int
    last_error: str | None
    backoff: dict[str, Any]


def read(body: bytes | str | None) -> RustJob:
    """Raises on what serde would refuse: missing keys, wrong types, numbers that are no bytes."""
    assert isinstance(body, bytes)
    value = json.loads(body)
    value.setdefault("last_error", None)
    assert type(value["payload"]) is list and all(
        type(each) is int and 0 <= each < 256 for each in value["payload"]
    )
    assert value["status"] in STATUSES
    assert type(value["id"]) is str and type(value["job_type"]) is str
    assert value["last_error"] is None or type(value["last_error"]) is str
    assert 0 <= value["retry_count"] < 2**32 and 0 <= value["max_retries"] < 2**32
    for key in ("created_at", "updated_at", "retry_count", "max_retries"):
        assert type(value[key]) is int, key
    ((tag, content),) = value["backoff"].items()
    assert tag in ("Fixed", "Exponential", "Custom")
    for each in content if tag == "Custom" else [content]:
        assert type(each["secs"]) is int and 0 <= each["nanos"] < 1_000_000_000
    return RustJob(**{key: value[key] for key in KEYS} | {"payload": bytes(value["payload"])})


def write(job: RustJob) -> bytes:
    return _json(job._asdict() | {"payload": list(job.payload)})


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


def retry_delay_ms(job: RustJob) -> int:
    """The delay after the job's current attempt."""
    ((tag, content),) = job.backoff.items()
    delay = content[min(job.retry_count, len(content) - 1)] if tag == "Custom" else content
    factor = 2**job.retry_count if tag == "Exponential" else 1
    return (delay["secs"] * 10**9 + delay["nanos"]) * factor // 10**6 % 2**32


async def declare_main(channel: AbstractChannel, queue: str) -> AbstractQueue:
    """Durable, no arguments; done on every push and on consume."""
    return await channel.declare_queue(queue, durable=True)


async def push(channel: AbstractChannel, queue: str, body: bytes) -> None:
    """To the default exchange, with default properties: transient, no content type, not mandatory."""
    await declare_main(channel, queue)
    await channel.default_exchange.publish(aio_pika.Message(body), queue, mandatory=False)


async def push_retry(
    channel: AbstractChannel, queue: str, body: bytes, *, job_type: str, delay_ms: int
) -> None:
    arguments = {
        "x-message-ttl": delay_ms,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": queue,
    }
    await channel.declare_queue(f"{job_type}_retry_{delay_ms}", durable=True, arguments=arguments)  # type: ignore[arg-type]
    await channel.default_exchange.publish(
        aio_pika.Message(body), f"{job_type}_retry_{delay_ms}", mandatory=False
    )


async def store_job(redis: Redis, body: bytes) -> None:
    job = read(body)
    await redis.set(f"job:data:{job.id}", body)
    await redis.set(f"job:status:{job.id}", "Pending")
    await redis.sadd("jobs:Pending", job.id)
    await redis.zadd("jobs:by_created", {job.id: job.created_at})
    await redis.sadd("job:types", job.job_type)


def new_job(job_type: str, data: object, created_at: int) -> RustJob:
    return read(PRODUCED)._replace(
        id=str(uuid.uuid4()),
        job_type=job_type,
        payload=_json(data),
        created_at=created_at,
        updated_at=created_at,
    )


async def add(redis: Redis, channel: AbstractChannel, queue: str, job_type: str, data: object) -> str:
    """The document is stored first, and does not name its queue. It stays if publishing fails."""
    job = new_job(job_type, data, int(time.time()))
    await store_job(redis, write(job))
    await push(channel, queue, write(job))
    return job.id


async def update_status(redis: Redis, job_id: str, status: str) -> None:
    """Overwrites any status, even Completed. The sets change only for a job that has a document."""
    old = await redis.get(f"job:status:{job_id}")
    await redis.set(f"job:status:{job_id}", status)
    if not isinstance(old, bytes) or not await redis.exists(f"job:data:{job_id}"):
        return
    before = old.decode().capitalize() if old.decode().capitalize() in STATUSES else "Pending"
    if before != status:
        await redis.sadd(f"jobs:{status}", job_id)
        await redis.srem(f"jobs:{before}", job_id)


Handler = Callable[[Any], Awaitable[object]]


async def handle(
    redis: Redis, channel: AbstractChannel, queue: str, message: AbstractIncomingMessage, handler: Handler
) -> RustJob:
    """Run a delivery whatever the job's status, so a duplicate runs again. Returns the job as stored."""
    job = read(message.body)
    await update_status(redis, job.id, "Processing")
    try:
        await handler(json.loads(job.payload))
    except RuntimeError as error:
        if job.retry_count >= job.max_retries:
            await update_status(redis, job.id, "Failed")
            await message.nack(requeue=False)
            return job
        again = job._replace(
            retry_count=job.retry_count + 1, last_error=f"Handler error: {error}", updated_at=int(time.time())
        )
        await store_job(redis, write(again))
        await push_retry(channel, queue, write(again), job_type=job.job_type, delay_ms=retry_delay_ms(job))
        job = again
    else:
        await update_status(redis, job.id, "Completed")
    await message.ack()
    return job


async def work_off(redis: Redis, channel: AbstractChannel, queue: str, *, fails: bool = False) -> RustJob:
    """Handle the next message. fails: the handler returns an error."""

    async def handler(_: object) -> None:
        if fails:
            raise RuntimeError("no")

    main = await declare_main(channel, queue)
    return await handle(redis, channel, queue, await main.get(timeout=10), handler)


@asynccontextmanager
async def working(redis_url: str, amqp_url: str, queue: str, handler: Handler) -> AsyncIterator[None]:
    """A worker with one slot, which is killed when the block ends.

    It prefetches without limit, and those jobs stay Pending until they start. It never reconnects, but still
    runs what it has prefetched after its connection or its queue is gone.
    """
    prefetched: asyncio.Queue[AbstractIncomingMessage] = asyncio.Queue()

    async def work() -> None:
        while True:
            message = await prefetched.get()
            with suppress(AMQPError, ChannelInvalidStateError, ConnectionError):
                await handle(redis, channel, queue, message, handler)

    async with Redis.from_url(redis_url) as redis, await aio_pika.connect(amqp_url) as connection:
        channel = await connection.channel(publisher_confirms=False)
        main = await declare_main(channel, queue)
        for _ in range(CONSUMERS):
            await main.consume(prefetched.put)
        running = asyncio.create_task(work())
        try:
            yield
        finally:
            while not running.done():  # redis-py can swallow a cancellation
                running.cancel()
                await asyncio.wait([running], timeout=0.1)
