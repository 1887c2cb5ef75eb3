"""BlitzQ in its reliable mode, on Redis streams. `RESULTS=0` turns its stored results off."""

import asyncio
import os
from functools import cache
from typing import Any

import uvloop
from blitzq import Queue
from redis import Redis

from benchmarks.peers.workloads import IO_S, PAYLOAD, burn_cpu, record_start

ADDRESS = os.environ["PEERS_ADDRESS"]
STREAM = "blitzq:s:default"

queue = Queue(redis_url=ADDRESS, store_results=os.environ.get("RESULTS") != "0")
redis = Redis.from_url(ADDRESS)


@queue.task
async def noop(payload: str) -> None:
    pass


@queue.task
async def io(payload: str) -> None:
    await asyncio.sleep(IO_S)


@queue.task
async def cpu(payload: str) -> None:
    burn_cpu()


@queue.task
async def started(payload: str) -> None:
    record_start()


TASKS = {"noop": noop, "io": io, "cpu": cpu, "started": started}


def send(task: str, count: int) -> None:
    async def send_each() -> None:
        for _ in range(count):
            await TASKS[task].enqueue(PAYLOAD)

    _loop().run_until_complete(send_each())


def send_many(task: str, count: int) -> None:
    _loop().run_until_complete(TASKS[task].enqueue_many([(PAYLOAD,)] * count))


def count_unfinished() -> int:
    """BlitzQ deletes an entry when it acknowledges it."""
    length: Any = redis.xlen(STREAM)
    return int(length)


@cache
def _loop() -> asyncio.AbstractEventLoop:
    return uvloop.new_event_loop()
