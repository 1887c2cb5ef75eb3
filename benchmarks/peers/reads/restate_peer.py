"""The program as a Restate workflow with a shared handler. The ASGI server loads this module too."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from uuid import uuid4

import aiohttp
import restate

from benchmarks.peers.durable.workloads import increment
from benchmarks.peers.reads.workload import STAGE, Read, Start

order = restate.Workflow("order")


@order.main()
async def run(ctx: restate.WorkflowContext, steps: int) -> None:
    for number in range(steps):
        await ctx.run_typed("work", increment, number=number)
    ctx.set("stage", STAGE)
    await ctx.promise("approved").value()


@order.handler()
async def stage(ctx: restate.WorkflowSharedContext) -> str | None:
    found: str | None = await ctx.get("stage")
    return found


app = restate.app([order])


@asynccontextmanager
async def connect() -> AsyncIterator[Start]:
    async with aiohttp.ClientSession(os.environ["PEERS_ADDRESS"], raise_for_status=True) as session:

        async def call(path: str, body: int | None = None) -> object:
            async with session.post(
                path, json=body, skip_auto_headers=() if body else ["Content-Type"]
            ) as response:
                return await response.json(content_type=None)

        async def start(steps: int) -> Read:
            path = f"/order/{uuid4()}"
            await call(f"{path}/run/send", steps)
            return lambda: call(f"{path}/stage")

        yield start
