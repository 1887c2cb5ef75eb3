"""Repid on Redis streams. It has no worker command, so this module is also the worker."""

import argparse
import asyncio
import os
from functools import cache

import uvloop
from redis import Redis
from repid import Repid, Router
from repid.connections import RedisServer

from benchmarks.peers.redis_streams import count_unacknowledged
from benchmarks.peers.workloads import IO_S, PAYLOAD, burn_cpu, record_start

ADDRESS = os.environ["PEERS_ADDRESS"]
DSN = f"{ADDRESS}?max_connections=10000"
"""Repid is written for redis-py 7, whose pool has no practical limit. Version 8 fails at 100 connections."""

app = Repid()
router = Router()
redis = Redis.from_url(ADDRESS)


@router.actor
async def noop(payload: str) -> None:
    pass


@router.actor
async def io(payload: str) -> None:
    await asyncio.sleep(IO_S)


@router.actor
async def cpu(payload: str) -> None:
    burn_cpu()


@router.actor
async def started(payload: str) -> None:
    record_start()


app.include_router(router)


def send(task: str, count: int) -> None:
    async def send_each() -> None:
        for _ in range(count):
            await app.send_message_json(
                channel="default", payload={"payload": PAYLOAD}, headers={"topic": task}
            )

    _connected_loop().run_until_complete(send_each())


send_many = send
"""Repid has no batch call."""


def count_unfinished() -> int:
    return count_unacknowledged(redis, "repid:default")


@cache
def _connected_loop() -> asyncio.AbstractEventLoop:
    loop = uvloop.new_event_loop()
    loop.run_until_complete(_connect({}))
    return loop


async def _connect(options: dict[str, int]) -> None:
    server = RedisServer(DSN, **options)
    app.servers.register_server("default", server, is_default=True)
    await server.connect()


async def _work(options: dict[str, int]) -> None:
    limits = {"tasks_limit": options.pop("tasks_limit")} if "tasks_limit" in options else {}
    await _connect(options)
    await app.run_worker(**limits)


def main() -> None:
    parser = argparse.ArgumentParser(argument_default=argparse.SUPPRESS)
    for option in ("--tasks-limit", "--batch-size", "--claim-interval"):
        parser.add_argument(option, type=int)
    parser.add_argument("--uvloop", action="store_true", default=False)
    options = vars(parser.parse_args())
    run = uvloop.run if options.pop("uvloop") else asyncio.run
    run(_work(options))


if __name__ == "__main__":
    main()
