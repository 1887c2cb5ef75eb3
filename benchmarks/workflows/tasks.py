"""The groups and durable steps that `performance` and `release` time."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import tq
from benchmarks.harness import ROOT
from benchmarks.workflows.connection import connected
from lab.processes import Process, start_worker

WAIT_S = 300.0
WORKER_OPTIONS = "--concurrency 1000"
WORKFLOWS = 100
STEPS = 50

RunWorkflows = Callable[[int], list[int]]
"""Runs WORKFLOWS workflows with this many steps each, and returns their results."""

app = tq.App()


@app.task
async def echo(number: int) -> int:
    return number


@app.task
async def body(numbers: list[int]) -> list[int]:
    return numbers


def increment(number: int) -> int:
    return number + 1


@app.task
async def count_to(steps: int) -> int:
    ctx, number = tq.current(), 0
    for _ in range(steps):
        number = await ctx.astep("increment", increment, number)
    return number


@app.task
def count_in_thread(steps: int) -> int:
    ctx, number = tq.current(), 0
    for _ in range(steps):
        number = ctx.step("increment", increment, number)
    return number


@app.task
async def call_echo(number: int) -> int:
    return await tq.current().acall("echo", echo.s(number))


LARGE_ARGUMENTS: dict[str, Sequence[object]] = {
    "text": "x" * 1_000_000,
    "numbers": list(range(200_000)),
    "rows": [{"id": number, "text": "x" * 80} for number in range(10_000)],
}
"""Each takes about 1 MB when it is serialized."""


@app.task
async def pass_large(kind: str, steps: int) -> int:
    ctx, value = tq.current(), LARGE_ARGUMENTS[kind][:]  # a copy belongs to this run
    for _ in range(steps):
        await ctx.astep("measure", len, value)
    return steps


def large_steps_per_second(steps: int = 200) -> list[float]:
    """Time one task whose steps get an argument of 1 MB, for each kind of argument."""
    rates = []
    for kind in LARGE_ARGUMENTS:
        started_s = time.perf_counter()
        rates.append(pass_large.send(kind, steps).result(WAIT_S) / (time.perf_counter() - started_s))
    return rates


@contextmanager
def serving(directory: Path, addresses: str) -> Iterator[Process]:
    """Connect the App and run one worker process for the block."""
    arguments = (f"{__name__}:app", *WORKER_OPTIONS.split())
    with (
        connected(app, addresses),
        start_worker(directory, addresses, *arguments, python_path=ROOT) as worker,
    ):
        worker.wait_for_event("ready")
        yield worker


def time_group(members: int) -> float:
    """Return the seconds from building a group with a join to having the join's result."""
    started_s = time.perf_counter()
    result = (tq.group(echo.s(number) for number in range(members)) | body.s()).send().result(WAIT_S)
    elapsed_s = time.perf_counter() - started_s
    if result != list(range(members)):
        raise RuntimeError(f"a group of {members:,} returned wrong results")
    return elapsed_s


def functions_per_second(count: int = 1_000) -> list[float]:
    """Time three steps in an async task, three steps in a blocking one, and one call."""
    rates = []
    for task in (count_to, count_in_thread, call_echo):
        started_s = time.perf_counter()
        results = [handle.result(WAIT_S) for handle in reversed(task.send_many([(3,)] * count))]
        rates.append(count / (time.perf_counter() - started_s))
        if results != [3] * count:
            raise RuntimeError(f"{task.name} returned wrong results")
    return rates


def run_on_tq(steps: int) -> list[int]:
    return [handle.result(WAIT_S) for handle in count_to.send_many([(steps,)] * WORKFLOWS)]


def steps_per_second(run: RunWorkflows, steps: int = STEPS) -> float:
    started_s = time.perf_counter()
    results = run(steps)
    elapsed_s = time.perf_counter() - started_s
    if results != [steps] * WORKFLOWS:
        raise RuntimeError(f"workflows of {steps} steps returned {results}")
    return WORKFLOWS * steps / elapsed_s
