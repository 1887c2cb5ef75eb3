"""The programs as tq's `async def` tasks. The worker loads this module too."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from benchmarks.peers.durable.workloads import CONTINUE_AFTER_MESSAGES, STEPS, Ask, Caller, increment
from tq import App, current
from tq.app.tasks.function import TaskFunction

app = App(os.environ["PEERS_ADDRESS"])


@app.task
async def steps(number: int) -> int:
    ctx = current()
    for name in STEPS:
        number = await ctx.astep(name, increment, number)
    return number


@app.task(keep_warm="30s")
async def warm_counter(messages: int) -> None:
    await _answer(messages, 0)


@app.task
async def cold_counter(messages: int) -> None:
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


async def _start_counter(counter: TaskFunction[..., Any, Any], messages: int) -> Ask:
    handle = await counter.asend(messages)
    return lambda number: handle.aask("add", number)


@asynccontextmanager
async def connect() -> AsyncIterator[Caller]:
    counters = (warm_counter, cold_counter, continuing_counter)
    yield Caller(_run_steps, *(partial(_start_counter, counter) for counter in counters))
    await app.aclose()
