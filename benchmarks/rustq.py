"""Compare the rustq library with a plain aio-pika program that gives the same guarantees.

Each has one producer and one worker. The plain program uses persistent messages, confirms and prefetch, and
updates the job's Redis record before and after it runs. `python -m benchmarks.rustq KIND NAME REDIS AMQP
TOTAL` runs a worker.
"""

import asyncio
import json
import resource
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import aio_pika
import uvloop
from redis.asyncio import Redis

from benchmarks.harness import ROOT, Row, Target, in_turns, median
from lab.servers import RabbitServer, RedisServer
from tq.integrations.rustq import AsyncQueue, WorkerOptions

CONCURRENCY = 250
IN_FLIGHT = 250
RUNS = 3
DATA = {"to": "somebody@example.org", "subject": "hello", "n": 12345}

END_TO_END = Target(
    "rustq: jobs added and run, one worker process", "jobs/s", 3_000, 4_000, more_is_better=True
)
DRAIN = Target(
    "rustq: jobs run from a full queue, one worker process", "jobs/s", 3_000, 4_000, more_is_better=True
)
WORKER_COST = Target(
    "rustq: processor time of the worker, share of bare aio-pika's", "", 1.0, 0.7, more_is_better=False
)
ADD_COST = Target(
    "rustq: processor time of adding a job, share of bare aio-pika's", "", 1.0, 0.7, more_is_better=False
)


class QueueLocation(NamedTuple):
    name: str
    redis_url: str
    amqp_url: str


class Cost(NamedTuple):
    """Jobs per second, CPU microseconds per job, and the wall time at which the last job finished."""

    rate: float
    microseconds: float
    ended: float


async def measure(*, quick: bool) -> list[Row]:
    total = 4_000 if quick else 20_000
    with RedisServer() as redis, RabbitServer() as rabbit:

        def location() -> QueueLocation:
            return QueueLocation(f"bench-{uuid.uuid4().hex[:8]}", redis.url, rabbit.url)

        end_to_end = [await end_to_end_rate(location(), total) for _ in range(RUNS)]
        adds: dict[str, list[Cost]] = {"ours": [], "bare": []}
        runs: dict[str, list[Cost]] = {"ours": [], "bare": []}
        for kind, add in in_turns([("ours", add_ours), ("bare", add_bare)], RUNS):
            queue = location()
            adds[kind].append(await measure_cost(add(queue, total), total))
            runs[kind].append(await drain(kind, queue, total))
    our_add, bare_add = map(_median_cost, adds.values())
    our_run, bare_run = map(_median_cost, runs.values())
    how = (
        f"{total} jobs of 60 bytes, concurrency {CONCURRENCY}; RabbitMQ, Redis (synced at every write), "
        "producer and worker share the cores"
    )
    return [
        Row(END_TO_END, median(end_to_end), f"median of {RUNS} runs; {how}"),
        Row(DRAIN, our_run.rate, f"{how}; bare aio-pika {bare_run.rate:,.0f} jobs/s"),
        Row(WORKER_COST, our_run.microseconds / bare_run.microseconds, _compare(our_run, bare_run)),
        Row(ADD_COST, our_add.microseconds / bare_add.microseconds, _compare(our_add, bare_add)),
    ]


def _median_cost(costs: list[Cost]) -> Cost:
    return Cost(*map(median, zip(*costs, strict=True)))


def _compare(ours: Cost, bare: Cost) -> str:
    return (
        f"{ours.microseconds:.0f} µs a job, bare aio-pika {bare.microseconds:.0f} µs; {ours.rate:,.0f} "
        f"and {bare.rate:,.0f} jobs/s"
    )


async def end_to_end_rate(location: QueueLocation, total: int) -> float:
    """End-to-end jobs per second, with producer and worker running concurrently."""
    worker = await started("ours", location, total)
    start = time.time()
    await add_ours(location, total)
    return total / ((await ended(worker)).ended - start)


async def drain(kind: str, location: QueueLocation, total: int) -> Cost:
    """Drain the queue with a worker process."""
    return await ended(await started(kind, location, total))


async def started(kind: str, location: QueueLocation, total: int) -> asyncio.subprocess.Process:
    command = [sys.executable, "-m", "benchmarks.rustq", kind, *location, str(total)]
    worker = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, cwd=ROOT)
    assert worker.stdout is not None
    assert await worker.stdout.readline() == b"ready\n"
    return worker


async def ended(worker: asyncio.subprocess.Process) -> Cost:
    out, _ = await worker.communicate()
    assert worker.returncode == 0, worker.returncode
    return Cost(*json.loads(out))


async def measure_cost(work: Awaitable[None], total: int) -> Cost:
    start, before = time.perf_counter(), _processor_seconds()
    await work
    seconds = time.perf_counter() - start
    return Cost(total / seconds, (_processor_seconds() - before) / total * 1e6, time.time())


def _processor_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


# ---------------------------------------------------------------- the library


async def add_ours(location: QueueLocation, total: int) -> None:
    async with AsyncQueue(*location) as queue:
        await queue.add_many("mail", [DATA] * total)


async def work_ours(location: QueueLocation, total: int, ready: Callable[[], None]) -> Cost:
    async with AsyncQueue(*location) as queue:
        worker = queue.create_worker(WorkerOptions(concurrency=CONCURRENCY))
        meter = Meter(total, worker.close)
        worker.process_async("mail", meter.handle)
        ready()
        await worker.run()
        return meter.cost()


class Meter:
    """Counts jobs; measures from the first one on."""

    def __init__(self, total: int, done: Callable[[], None]) -> None:
        self._left = self._total = total
        self._done = done
        self._start = self._before = 0.0

    async def handle(self, _: object) -> None:
        if self._left == self._total:
            self._start, self._before = time.perf_counter(), _processor_seconds()
        self._left -= 1
        if not self._left:
            self._done()

    def cost(self) -> Cost:
        seconds = time.perf_counter() - self._start
        used_us = (_processor_seconds() - self._before) / self._total * 1e6
        return Cost(self._total / seconds, used_us, time.time())


# ---------------------------------------------------------------- by hand


def body_by_hand(job_id: str) -> bytes:
    now = int(time.time())
    return json.dumps(
        {
            "id": job_id,
            "job_type": "mail",
            "payload": list(json.dumps(DATA).encode()),
            "status": "Pending",
            "created_at": now,
            "updated_at": now,
            "retry_count": 0,
            "max_retries": 3,
            "last_error": None,
            "backoff": {"Exponential": {"secs": 1, "nanos": 0}},
        },
        separators=(",", ":"),
    ).encode()


async def add_bare(location: QueueLocation, total: int) -> None:
    redis = Redis.from_url(location.redis_url, max_connections=IN_FLIGHT, socket_connect_timeout=60)
    async with await aio_pika.connect(location.amqp_url) as connection:
        channel = await connection.channel()
        await channel.declare_queue(location.name, durable=True)
        slots = asyncio.Semaphore(IN_FLIGHT)

        async def add() -> None:
            async with slots:
                job_id = str(uuid.uuid4())
                body = body_by_hand(job_id)
                async with redis.pipeline(transaction=True) as pipe:
                    pipe.set(f"job:data:{job_id}", body)
                    pipe.set(f"job:status:{job_id}", "Pending")
                    pipe.sadd("jobs:Pending", job_id)
                    pipe.zadd("jobs:by_created", {job_id: int(time.time())})
                    pipe.sadd("job:types", "mail")
                    await pipe.execute()
                message = aio_pika.Message(body, delivery_mode=aio_pika.DeliveryMode.PERSISTENT)
                await channel.default_exchange.publish(message, location.name)

        await asyncio.gather(*(add() for _ in range(total)))
    await redis.aclose()


async def work_bare(location: QueueLocation, total: int, ready: Callable[[], None]) -> Cost:
    redis, over = (
        Redis.from_url(location.redis_url, max_connections=IN_FLIGHT, socket_connect_timeout=60),
        asyncio.Event(),
    )
    meter = Meter(total, over.set)

    async def move(job_id: str, old: str, new: str) -> None:
        async with redis.pipeline(transaction=True) as pipe:
            pipe.set(f"job:status:{job_id}", new)
            pipe.srem(f"jobs:{old}", job_id)
            pipe.sadd(f"jobs:{new}", job_id)
            await pipe.execute()

    async def run(message: aio_pika.abc.AbstractIncomingMessage) -> None:
        job = json.loads(message.body)
        await move(job["id"], "Pending", "Processing")
        await meter.handle(json.loads(bytes(job["payload"])))
        await move(job["id"], "Processing", "Completed")
        await message.ack()

    async with await aio_pika.connect(location.amqp_url) as connection:
        channel = await connection.channel()
        await channel.set_qos(prefetch_count=CONCURRENCY)
        queue = await channel.declare_queue(location.name, durable=True)
        ready()
        await queue.consume(run)
        await over.wait()
        cost = meter.cost()
    await redis.aclose()
    return cost


async def work(kind: str, name: str, redis_url: str, amqp_url: str, total: str) -> None:
    run = work_ours if kind == "ours" else work_bare
    cost = await run(QueueLocation(name, redis_url, amqp_url), int(total), lambda: print("ready", flush=True))
    print(json.dumps(cost))


if __name__ == "__main__":
    uvloop.run(work(*sys.argv[1:]))
