"""The program as a tq task. The worker loads this module too."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.peers.durable.workloads import increment
from benchmarks.peers.reads.workload import STAGE, Read, Start
from tq import App, current

app = App(os.environ["PEERS_ADDRESS"])


@app.task
async def order(steps: int) -> None:
    ctx = current()
    for number in range(steps):
        await ctx.astep("work", increment, number)
    ctx.publish("stage", STAGE)
    await ctx.await_signal("approved")


async def _start(steps: int) -> Read:
    handle = await order.asend(steps)
    return lambda: handle.aread("stage", default=None)


@asynccontextmanager
async def connect() -> AsyncIterator[Start]:
    yield _start
    await app.aclose()
