"""The cost of flow-control keys: drain rate, broker CPU and memory, against the same build without limits.

Each case has its own broker and worker. All are filled first, then drained in turns while the others are
paused, so that a change in the machine's speed affects every case alike.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial

from benchmarks.harness import Lab, Row, Target, cpu_seconds_of, lab, memory_of
from tq import AsyncClient, Concurrency, Task
from tq.model.task import DEFAULT_QUEUE

KEYED = Target("drain rate with 10,000 active keys", "times", must=0.8, aim=0.9, more_is_better=True)
SCALING = Target(
    "CPU per task, 100,000 keys against 10,000", "times", must=1.3, aim=1.1, more_is_better=False
)
MEMORY = Target("memory per key, 100,000 keys", "bytes", must=1_000, aim=700, more_is_better=False)
HELD = Target("drain rate beside 500,000 held tasks", "times", must=0.9, aim=0.97, more_is_better=True)
BATCH = 1_000
SLOTS = 256
TURNS = 10
POLL_SECONDS = 0.02
WAIT_SECONDS_MAX = 60


@dataclass
class Case:
    """tasks: how many can complete. resident_mb: the broker's, before the drain.
    drained, seconds: totals over the timed turns. cpu_s: the broker's over the whole drain, per task.
    """

    lab: Lab
    client: AsyncClient
    tasks: int
    resident_mb: float
    drained: int = 0
    seconds: float = 0.0
    cpu_s: float = 0.0

    @property
    def per_second(self) -> float:
        return self.drained / self.seconds


async def measure(*, quick: bool) -> list[Row]:
    total = 20_000 if quick else 100_000
    few, held = total // 10, total * 5
    async with AsyncExitStack() as stack:
        # The largest is filled first, so that its compactions end before the drain.
        beside = await fill(stack, total, partial(_task, few), held=held)
        plain = await fill(stack, total, partial(_task, 0))
        keyed = await fill(stack, total, partial(_task, few))
        many = await fill(stack, total, partial(_task, total))
        await drain([plain, keyed, beside, many])
    how = f"{total:,} tasks each in {TURNS} turns, one worker with {SLOTS} slots, a concurrency of 2 per key"
    bytes_per_key = (many.resident_mb - keyed.resident_mb) * 1e6 / (total - few)
    return [
        Row(
            KEYED,
            keyed.per_second / plain.per_second,
            f"{how}; {few:,} keys against none; {describe_cpu(keyed, plain)}",
        ),
        Row(SCALING, many.cpu_s / keyed.cpu_s, f"{how}; {total:,} keys against {few:,}"),
        Row(MEMORY, bytes_per_key, f"{how}; the difference in resident memory between those two"),
        Row(
            HELD,
            beside.per_second / keyed.per_second,
            f"{how}; {few:,} keys, {held:,} tasks on another; {describe_cpu(beside, keyed)}",
        ),
    ]


def describe_cpu(case: Case, baseline: Case) -> str:
    return f"broker CPU per task {case.cpu_s * 1e6:.0f} µs against {baseline.cpu_s * 1e6:.0f} µs"


def _task(keys: int, number: int) -> Task:
    return Task("noop", concurrency=Concurrency(2, key=f"tenant-{number % keys}") if keys else None)


async def fill(stack: AsyncExitStack, total: int, task: Callable[[int], Task], *, held: int = 0) -> Case:
    """Start a broker with a full, paused queue and a connected worker. The held key admits one task."""
    running = stack.enter_context(lab())
    client = await stack.enter_async_context(AsyncClient(running.address))
    await client.pause_queue(DEFAULT_QUEUE)
    running.start_worker(concurrency=SLOTS)
    held_task = Task("noop", rate="1/d")
    await _submit(client, held, lambda _: held_task)
    await _submit(client, total, task)
    await _wait_for(client, 0)
    return Case(running, client, total + bool(held), memory_of(running.broker).resident)


async def drain(cases: list[Case]) -> None:
    before = [cpu_seconds_of(case.lab.broker) for case in cases]
    for turn in range(1, TURNS + 1):
        for case in cases:
            first = (await case.client.stats()).completed_count
            start = time.perf_counter()
            await case.client.resume_queue(DEFAULT_QUEUE)
            case.drained += await _wait_for(case.client, case.tasks * turn // TURNS) - first
            case.seconds += time.perf_counter() - start
            await case.client.pause_queue(DEFAULT_QUEUE)
    for case, cpu_s in zip(cases, before, strict=True):
        case.cpu_s = (cpu_seconds_of(case.lab.broker) - cpu_s) / case.tasks


async def _submit(client: AsyncClient, count: int, task: Callable[[int], Task]) -> None:
    for first in range(0, count, BATCH):
        await client.submit_tasks([task(number) for number in range(first, first + BATCH)])


async def _wait_for(client: AsyncClient, count: int) -> int:
    """Wait for a worker and at least `count` completed tasks, and return their number."""
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        while True:
            stats = await client.stats()
            if stats.worker_count and stats.completed_count >= count:
                return stats.completed_count
            await asyncio.sleep(POLL_SECONDS)
