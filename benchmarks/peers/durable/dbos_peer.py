"""The programs as DBOS workflows. DBOS is a library, so they run in the caller's process."""

import asyncio
import itertools
import os
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

from dbos import DBOS

from benchmarks.peers.durable.workloads import SLEEP_S, STEPS, Ask, Caller

THREADS = 16
"""Further callers wait for a thread. DBOS was slower with a thread for each, and with `async def`."""


@DBOS.step()
def increment(number: int) -> int:
    return number + 1


@DBOS.workflow()
def steps(number: int) -> int:
    for _ in STEPS:
        number = increment(number)
    return number


@DBOS.workflow()
def child(number: int) -> int:
    return number + 1


@DBOS.workflow()
def calls(turns: int) -> int:
    number = 0
    for _ in range(turns):
        number = child(number)
    return number


@DBOS.workflow()
def sleeps(turns: int) -> int:
    number = 0
    for _ in range(turns):
        number = increment(number)
        DBOS.sleep(SLEEP_S)
    return number


@DBOS.workflow()
def counter(messages: int) -> None:
    total = 0
    for index in range(messages):
        total += DBOS.recv()
        DBOS.set_event(f"answer {index}", total)


async def _start_counter(messages: int) -> Ask:
    handle = await asyncio.to_thread(DBOS.start_workflow, counter, messages)
    indexes = itertools.count()

    def ask(number: int) -> int:
        DBOS.send(handle.workflow_id, number)
        return int(DBOS.get_event(handle.workflow_id, f"answer {next(indexes)}"))

    return lambda number: asyncio.to_thread(ask, number)


@asynccontextmanager
async def connect() -> AsyncIterator[Caller]:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    DBOS(
        config={
            "name": "peers",
            "system_database_url": os.environ["PEERS_ADDRESS"],
            "notification_coalesce_sec": 0.001,  # the minimum; the default delays an answer by up to 10 ms
            "enable_otlp": False,
            "log_level": "WARNING",
        }
    )
    DBOS.launch()
    try:
        yield Caller(
            run_steps=lambda number: asyncio.to_thread(steps, number),
            start_counter=_start_counter,
            run_calls=lambda turns: asyncio.to_thread(calls, turns),
            run_sleeps=lambda turns: asyncio.to_thread(sleeps, turns),
        )
    finally:
        DBOS.destroy()
