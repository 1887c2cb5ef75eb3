"""The programs as tq's `async def` tasks. The worker loads this module too."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.peers.durable.workloads import CONTINUE_AFTER_MESSAGES, STEPS, Ask, Caller, increment
from tq import App, current

app = App(os.environ["PEERS_ADDRESS"])


@app.task
async def steps(number: int) -> int:
    ctx = current()
    for name in STEPS:
        number = await ctx.astep(name, increment, number)
    return number


@app.task
async def counter(messages: int) -> None:
    await _answer(messages, 0)


@app.task
async def continuing_counter(messages: int, total: int = 0) -> None:
    total = await _answer(min(messages, CONTINUE_AFTER_MESSAGES), total)
    if messages > CONTINUE_AFTER_MESSAGES:
        await current().acontinue_as_new(messages - CONTINUE_AFTER_MESSAGES, total)


async def _answer(messages: int, total: int) -> int:
    ctx = current()
    for _ in range(messages):
        if message := await ctx.areceive("next", {"add": int}):
            total += message.value
            await message.areply(total)
    return total


async def _run_steps(number: int) -> int:
    handle = await steps.asend(number)
    return await handle.aresult()


async def _start_counter(messages: int) -> Ask:
    handle = await counter.asend(messages)
    return lambda number: handle.aask("add", number)


async def _start_continuing_counter(messages: int) -> Ask:
    handle = await continuing_counter.asend(messages)
    return lambda number: handle.aask("add", number)


@asynccontextmanager
async def connect() -> AsyncIterator[Caller]:
    yield Caller(_run_steps, _start_counter, _start_continuing_counter)
    await app.aclose()
