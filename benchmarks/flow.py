"""The cost of flow-control keys: drain rate, broker CPU and memory, against the same build without limits."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import NamedTuple

from benchmarks.harness import Row, Target, cpu_seconds_of, lab, memory_of
from tq import AsyncClient, Concurrency, Task

KEYED = Target("drain rate with 10,000 active keys", "times", must=0.8, aim=0.9, more_is_better=True)
SCALING = Target(
    "CPU per task, 100,000 keys against 10,000", "times", must=1.3, aim=1.1, more_is_better=False
)
MEMORY = Target("memory per key, 100,000 keys", "bytes", must=1_000, aim=700, more_is_better=False)
HELD = Target("drain rate beside 500,000 held tasks", "times", must=0.9, aim=0.97, more_is_better=True)
BATCH = 1_000
SLOTS = 256
POLL_SECONDS = 0.05
DRAIN_SECONDS_MAX = 120


class Drain(NamedTuple):
    """cpu_s: the broker's, per task. resident_mb: the broker's, before the drain."""

    per_second: float
    cpu_s: float
    resident_mb: float


async def measure(*, quick: bool) -> list[Row]:
    total = 20_000 if quick else 100_000
    few, held = total // 10, total * 5
    plain = await _drain(total, keys=0)
    keyed = await _drain(total, keys=few)
    many = await _drain(total, keys=total)
    beside = await _drain(total, keys=few, held=held)
    how = f"one run of {total:,} tasks each, one worker with {SLOTS} slots, a concurrency of 2 per key"
    cpu = f"broker CPU per task {keyed.cpu_s * 1e6:.0f} µs against {plain.cpu_s * 1e6:.0f} µs"
    bytes_per_key = (many.resident_mb - keyed.resident_mb) * 1e6 / (total - few)
    return [
        Row(KEYED, keyed.per_second / plain.per_second, f"{how}; {few:,} keys against none; {cpu}"),
        Row(SCALING, many.cpu_s / keyed.cpu_s, f"{how}; {total:,} keys against {few:,}"),
        Row(MEMORY, bytes_per_key, f"{how}; the difference in resident memory between those two"),
        Row(HELD, beside.per_second / keyed.per_second, f"{how}; {few:,} keys, {held:,} tasks on another"),
    ]


async def _drain(total: int, *, keys: int, held: int = 0) -> Drain:
    """Fill the queue, then time it from the worker's first result. The held key admits one task."""

    def task(number: int) -> Task:
        return Task("noop", concurrency=Concurrency(2, key=f"tenant-{number % keys}") if keys else None)

    with lab() as running:
        async with AsyncClient(running.address) as client:
            held_task = Task("noop", rate="1/d")
            await _submit(client, held, lambda _: held_task)
            await _submit(client, total, task)
            resident_mb = memory_of(running.broker).resident
            running.start_worker(concurrency=SLOTS)
            first = await _wait_for(client, 1)
            cpu_s, start = cpu_seconds_of(running.broker), time.perf_counter()
            count = await _wait_for(client, total + bool(held)) - first
            seconds = time.perf_counter() - start
            return Drain(count / seconds, (cpu_seconds_of(running.broker) - cpu_s) / count, resident_mb)


async def _submit(client: AsyncClient, count: int, task: Callable[[int], Task]) -> None:
    for first in range(0, count, BATCH):
        await client.submit_tasks([task(number) for number in range(first, first + BATCH)])


async def _wait_for(client: AsyncClient, count: int) -> int:
    async with asyncio.timeout(DRAIN_SECONDS_MAX):
        while True:
            if (completed := (await client.stats()).completed_count) >= count:
                return completed
            await asyncio.sleep(POLL_SECONDS)
