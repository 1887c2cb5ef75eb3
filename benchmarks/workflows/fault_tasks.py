"""The workflows of the fault campaign. Each returns the runs whose results it used, in order."""

import asyncio
import os
import threading
import time
from pathlib import Path

import tq
from benchmarks.workflows.journal import RAN, SAVED, Journal, Run

JOURNAL_VARIABLE = "BENCH_JOURNAL"
STEP_S = 0.02
SLEEP_S = 0.2

app = tq.App()


def record(event: str, run: str) -> str:
    Journal(Path(os.environ[JOURNAL_VARIABLE])).append(event, run)
    return run


@app.task
def work(workflow: int, step: str) -> str:
    run = record(RAN, str(Run(workflow, step, tq.current().token, time.monotonic_ns())))
    threading.Event().wait(STEP_S)
    return run


@app.task
def with_sleep(workflow: int) -> list[str]:
    ctx = tq.current()
    first = record(SAVED, ctx.step("a", work, workflow, "a"))
    child = record(SAVED, ctx.call("b", work.s(workflow, "b")))
    third = record(SAVED, ctx.step("c", work, workflow, "c"))
    ctx.sleep("d", SLEEP_S)
    return [first, child, third, record(SAVED, ctx.step("e", work, workflow, "e"))]


@app.task
async def with_signal(workflow: int) -> list[str]:
    ctx = tq.current()

    async def step(name: str) -> str:
        return record(SAVED, await ctx.astep(name, lambda: asyncio.to_thread(work, workflow, name)))

    first = await step("a")
    child = record(SAVED, await ctx.acall("b", work.s(workflow, "b")))
    third = await step("c")
    return [first, child, third, await ctx.await_signal("d"), await step("e")]


@app.task
def extend(runs: list[str], workflow: int, step: str) -> list[str]:
    return [*(record(SAVED, run) for run in runs), work(workflow, step)]


@app.task
def join(branches: list[list[str]], workflow: int, step: str) -> list[str]:
    return extend([run for branch in branches for run in branch], workflow, step)
