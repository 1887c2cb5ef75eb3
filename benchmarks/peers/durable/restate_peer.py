"""The programs as a Restate service and a virtual object. The ASGI server loads this module too."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from uuid import uuid4

import aiohttp
import restate

from benchmarks.peers.durable.workloads import STEPS, Ask, Caller, increment

functions = restate.Service("functions")
counter = restate.VirtualObject("counter")


@functions.handler()
async def steps(ctx: restate.Context, number: int) -> int:
    for name in STEPS:
        number = await ctx.run_typed(name, increment, number=number)
    return number


@counter.handler()
async def add(ctx: restate.ObjectContext, number: int) -> int:
    total: int = (await ctx.get("total") or 0) + number
    ctx.set("total", total)
    return total


app = restate.app([functions, counter])


@asynccontextmanager
async def connect() -> AsyncIterator[Caller]:
    # The SDK's client uses httpx, which would take CPU time from the server and the service.
    async with aiohttp.ClientSession(os.environ["PEERS_ADDRESS"], raise_for_status=True) as session:

        async def call(path: str, number: int) -> int:
            async with session.post(path, json=number) as response:
                return int(await response.read())

        async def start_counter(messages: int) -> Ask:
            return partial(call, f"/counter/{uuid4()}/add")

        yield Caller(partial(call, "/functions/steps"), start_counter)
