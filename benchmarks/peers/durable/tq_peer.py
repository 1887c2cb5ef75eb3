"""The programs as tq's `async def` tasks. The worker loads this module too."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from benchmarks.peers.durable.workloads import SLEEP_S, STEPS, Ask, Caller, increment
from tq import App, current
from tq.app.tasks.function import TaskFunction

app = App(os.environ["PEERS_ADDRESS"])


@app.task
async def steps(number: int) -> int:
    ctx = current()
    for name in STEPS:
        number = await ctx.astep(name, increment, number)
    return number


@app.task
async def child(number: int) -> int:
    return number + 1


@app.task
async def calls(turns: int) -> int:
    number = 0
    for _ in range(turns):
        number = await current().acall("child", child.s(number))
    return number


@app.task
async def sleeps(turns: int) -> int:
    ctx = current()
    number = 0
    for _ in range(turns):
        number = await ctx.astep("increment", increment, number)
        await ctx.asleep("pause", SLEEP_S)
    return number


async def answer(messages: int) -> None:
    total = 0
    for _ in range(messages):
        if message := await current().areceive("next", {"add": int}):
            total += message.value
            await message.areply(total)


counter = app.task(name="counter")(answer)
cold_counter = app.task(name="cold_counter", keep_warm=0)(answer)


async def _run(task: TaskFunction[[int], Any, int], number: int) -> int:
    handle = await task.asend(number)
    return await handle.aresult()


async def _start_counter(task: TaskFunction[..., Any, Any], messages: int) -> Ask:
    handle = await task.asend(messages)
    return lambda number: handle.aask("add", number)


@asynccontextmanager
async def connect() -> AsyncIterator[Caller]:
    yield Caller(
        run_steps=partial(_run, steps),
        start_counter=partial(_start_counter, counter),
        run_calls=partial(_run, calls),
        run_sleeps=partial(_run, sleeps),
        start_cold_counter=partial(_start_counter, cold_counter),
    )
    await app.aclose()
