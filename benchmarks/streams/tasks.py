"""`tq-worker benchmarks.streams.tasks:app`."""

import asyncio
import time

from tq import App, current

TOKEN = "a token "
PAUSE_S = 0.005
"""Shorter than the sender's rounds, so that most values wait for one."""

app = App()


@app.task(name="emit_many")
async def emit_many(count: int) -> None:
    ctx = current()
    for _ in range(count):
        await ctx.aemit(TOKEN)


@app.task(name="put_many")
async def put_many(count: int) -> None:
    key, kv = current().task_id, app.async_client.kv
    for number in range(count):
        await kv.put(key, TOKEN.encode(), field=f"{number:08}")


@app.task(name="emit_times")
async def emit_times(count: int) -> None:
    for _ in range(count):
        await current().aemit(time.monotonic())
        await asyncio.sleep(PAUSE_S)


@app.task(name="emit_large")
async def emit_large(count: int, size: int) -> None:
    for _ in range(count):
        await current().aemit("x" * size)


@app.task(name="nothing")
async def nothing() -> None:
    return
