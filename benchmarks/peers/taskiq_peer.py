"""taskiq on Redis streams, its only Redis broker with acknowledgements, without a result backend."""

import asyncio
import os
from functools import cache

import uvloop
from redis import Redis
from taskiq_redis import RedisStreamBroker

from benchmarks.peers.redis_streams import count_unacknowledged
from benchmarks.peers.workloads import IO_S, PAYLOAD, burn_cpu, record_start

ADDRESS = os.environ["PEERS_ADDRESS"]

broker = RedisStreamBroker(ADDRESS)
redis = Redis.from_url(ADDRESS)


@broker.task
async def noop(payload: str) -> None:
    pass


@broker.task
async def io(payload: str) -> None:
    await asyncio.sleep(IO_S)


@broker.task
async def cpu(payload: str) -> None:
    burn_cpu()


@broker.task
async def started(payload: str) -> None:
    record_start()


TASKS = {"noop": noop, "io": io, "cpu": cpu, "started": started}


def send(task: str, count: int) -> None:
    async def send_each() -> None:
        for _ in range(count):
            await TASKS[task].kiq(PAYLOAD)

    _connected_loop().run_until_complete(send_each())


send_many = send
"""taskiq has no batch call."""


def count_unfinished() -> int:
    return count_unacknowledged(redis, broker.queue_name)


@cache
def _connected_loop() -> asyncio.AbstractEventLoop:
    loop = uvloop.new_event_loop()
    loop.run_until_complete(broker.startup())
    return loop
