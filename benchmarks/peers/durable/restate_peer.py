"""The programs as a Restate service and a virtual object. The ASGI server loads this module too."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from uuid import uuid4

import aiohttp
import restate

from benchmarks.peers.durable.workloads import SLEEP_S, STEPS, Ask, Caller, increment

functions = restate.Service("functions")
counter = restate.VirtualObject("counter")


@functions.handler()
async def steps(ctx: restate.Context, number: int) -> int:
    for name in STEPS:
        number = await ctx.run_typed(name, increment, number=number)
    return number


@functions.handler()
async def child(ctx: restate.Context, number: int) -> int:
    return number + 1


@functions.handler()
async def calls(ctx: restate.Context, turns: int) -> int:
    number = 0
    for _ in range(turns):
        number = await ctx.service_call(child, number)
    return number


@functions.handler()
async def sleeps(ctx: restate.Context, turns: int) -> int:
    number = 0
    for _ in range(turns):
        number = await ctx.run_typed("increment", increment, number=number)
        await ctx.sleep(timedelta(seconds=SLEEP_S))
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

        yield Caller(
            run_steps=partial(call, "/functions/steps"),
            start_counter=start_counter,
            run_calls=partial(call, "/functions/calls"),
            run_sleeps=partial(call, "/functions/sleeps"),
        )
