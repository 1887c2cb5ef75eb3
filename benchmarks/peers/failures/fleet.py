"""The rate of a healthy cluster under many senders that each send one task at a time."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial

import uvloop

from benchmarks.fleet.connections import Connection
from benchmarks.fleet.pacer import Pacer

SIZE = 500
"""The number of senders, and of workers."""
HANDSHAKES_MAX = 16
WARM_UP_S = 1.0
MEASURED_S = 5.0
SECONDS_MAX = 120.0

Factory = Callable[[Pacer, int], Connection]


def measure(addresses: Sequence[tuple[str, int]], sender: Factory, worker: Factory) -> float:
    """Return the tasks completed per second, with the clients spread evenly over the addresses."""
    return float(uvloop.run(_measure(addresses, sender, worker)))


async def _measure(addresses: Sequence[tuple[str, int]], sender: Factory, worker: Factory) -> float:
    loop = asyncio.get_running_loop()
    pacer = Pacer(SIZE, unfinished_max=2 * SIZE)
    handshakes = asyncio.Semaphore(HANDSHAKES_MAX)

    async def connect(factory: Factory, number: int) -> None:
        address = addresses[number % len(addresses)]
        async with handshakes:
            transport, client = await loop.create_connection(partial(factory, pacer, number), *address)
            stack.callback(transport.abort)
            await client.ready.wait()

    with ExitStack() as stack:
        async with asyncio.timeout(SECONDS_MAX), asyncio.TaskGroup() as group:
            watching = group.create_task(pacer.raise_on_failure())
            for factory in (sender, worker):
                await asyncio.gather(*(connect(factory, number) for number in range(SIZE)))
            await pacer.run(WARM_UP_S)
            started_s = time.perf_counter()
            tasks = await pacer.run(MEASURED_S)
            watching.cancel()
            return tasks / (time.perf_counter() - started_s)
