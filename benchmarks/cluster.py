"""Throughput, latency and memory of a healthy three-node cluster."""

import asyncio
import time
from collections.abc import Callable

from benchmarks.cluster_lab import PAYLOAD, WARM_UP, ClusterLab, cluster_lab, spread, submit_one_by_one
from benchmarks.harness import Row, Target, memory_of, percentile
from benchmarks.start_latency import latencies_ms
from tq import AsyncClient, Task

SINGLE_P50 = Target("cluster: submit one by one, p50", "ms", must=3, aim=1.5, more_is_better=False)
SINGLE_P99 = Target("cluster: submit one by one, p99", "ms", must=10, aim=10, more_is_better=False)
IN_FLIGHT = Target("cluster: submit, 256 in flight", "/s", must=15_000, aim=35_000, more_is_better=True)
BATCHES = Target("cluster: submit in batches of 100", "/s", must=15_000, aim=35_000, more_is_better=True)
END_TO_END = Target(
    "cluster: no-op tasks, submit to completed", "/s", must=5_000, aim=10_000, more_is_better=True
)
START_P50 = Target("cluster: submit to start, p50", "ms", must=4, aim=2, more_is_better=False)
START_P99 = Target("cluster: submit to start, p99", "ms", must=12, aim=5, more_is_better=False)
MEMORY = Target(
    "cluster: node memory, 100,000 pending tasks of 200 B", "MB", must=250, aim=150, more_is_better=False
)

SUBMITTERS = 256
BATCH_TASKS, BATCHES_IN_FLIGHT = 100, 4
CONCURRENCY = 256
RATE_PER_SECOND = 200
PENDING = 100_000
SETTLE_SECONDS = 3.0
COMPLETE_SECONDS_MAX = 120.0
POLL_SECONDS = 0.02


async def measure_single(*, quick: bool) -> list[Row]:
    total = 1_000 if quick else 5_000
    with cluster_lab() as running:
        running.start_worker(concurrency=CONCURRENCY).wait_for_event("ready")
        async with AsyncClient(running.addresses) as client:
            await submit_one_by_one(client, WARM_UP)
            took = await submit_one_by_one(client, total)
    how = (
        f"{total:,} tasks of 200 B over one connection to the leader, {WARM_UP} to warm up; "
        f"{spread(took, 'ms')}"
    )
    return [Row(SINGLE_P50, percentile(took, 50), how), Row(SINGLE_P99, percentile(took, 99), how)]


async def measure_many(*, quick: bool) -> list[Row]:
    total = 20_000 if quick else 100_000
    with cluster_lab() as running:
        async with AsyncClient(running.addresses) as client:
            await submit_one_by_one(client, WARM_UP)
            single = await submit_rate(client, total, batch=1, in_flight=SUBMITTERS)
            batches = await submit_rate(client, total, batch=BATCH_TASKS, in_flight=BATCHES_IN_FLIGHT)
    how = f"{total:,} tasks of 200 B over one connection to the leader"
    return [
        Row(IN_FLIGHT, single, f"{how}, one a call"),
        Row(BATCHES, batches, f"{how}, {BATCHES_IN_FLIGHT} batches in flight"),
    ]


async def measure_end_to_end(*, quick: bool) -> list[Row]:
    total = 20_000 if quick else 60_000
    rates = {workers: await _end_to_end(total, workers) for workers in (1, 2)}
    best = max(rates, key=lambda workers: rates[workers])
    tried = ", ".join(f"{workers}: {rate:,.0f}/s" for workers, rate in rates.items())
    how = (
        f"{total:,} tasks of 200 B in batches of {BATCH_TASKS} while {best} worker processes run them "
        f"({tried})"
    )
    return [Row(END_TO_END, rates[best], how)]


async def measure_start(*, quick: bool) -> list[Row]:
    total = RATE_PER_SECOND * (5 if quick else 20)
    with cluster_lab() as running:
        running.start_worker(concurrency=64)
        async with AsyncClient(running.addresses) as client:
            await client.wait_for_result(await client.submit_task("started", b""), timeout=30)
            await latencies_ms(client, WARM_UP, RATE_PER_SECOND)
            took = await latencies_ms(client, total, RATE_PER_SECOND)
    how = (
        f"{total:,} tasks at {RATE_PER_SECOND}/s, one worker with 64 slots, async handler; "
        f"{spread(took, 'ms')}"
    )
    return [Row(START_P50, percentile(took, 50), how), Row(START_P99, percentile(took, 99), how)]


async def measure_memory(*, quick: bool) -> list[Row]:
    del quick  # it takes a few seconds anyway
    with cluster_lab() as running:
        empty = _largest(running)
        async with AsyncClient(running.addresses) as client:
            await submit_rate(client, PENDING, batch=BATCH_TASKS, in_flight=BATCHES_IN_FLIGHT)
        await asyncio.sleep(SETTLE_SECONDS)
        full = _largest(running)
    return [Row(MEMORY, full, f"RSS of the largest of the three; {empty:.0f} MB when empty")]


def plain_task(number: int) -> Task:
    return Task("noop", PAYLOAD)


async def submit_rate(
    client: AsyncClient, total: int, *, batch: int, in_flight: int, task: Callable[[int], Task] = plain_task
) -> float:
    """Tasks acknowledged a second. `task` builds the members of a batch from their numbers."""
    firsts = iter(range(0, total, batch))

    async def submit() -> None:
        for first in firsts:
            if batch == 1:
                await client.submit_task("noop", PAYLOAD)
            else:
                await client.submit_tasks([task(number) for number in range(first, first + batch)])

    start = time.perf_counter()
    await asyncio.gather(*(submit() for _ in range(in_flight)))
    return total / (time.perf_counter() - start)


async def warm_up(client: AsyncClient) -> None:
    """Return once a worker has run some tasks."""
    task_ids = [await client.submit_task("noop", PAYLOAD) for _ in range(WARM_UP)]
    await client.wait_for_results(task_ids, timeout=COMPLETE_SECONDS_MAX)


async def end_to_end_rate(client: AsyncClient, total: int, task: Callable[[int], Task] = plain_task) -> float:
    """Tasks a second, from the first submit to the last completion. Call it when no task is unfinished."""
    before, start = (await client.stats()).completed_count, time.perf_counter()
    await submit_rate(client, total, batch=BATCH_TASKS, in_flight=BATCHES_IN_FLIGHT, task=task)
    while (await client.stats()).completed_count < before + total:
        if time.perf_counter() - start > COMPLETE_SECONDS_MAX:
            raise TimeoutError(f"{total:,} tasks were not completed in {COMPLETE_SECONDS_MAX:.0f} s")
        await asyncio.sleep(POLL_SECONDS)
    return total / (time.perf_counter() - start)


async def _end_to_end(total: int, workers: int) -> float:
    with cluster_lab() as running:
        for number in range(workers):
            running.start_worker(concurrency=CONCURRENCY, name=f"worker-{number}")
        async with AsyncClient(running.addresses) as client:
            await warm_up(client)
            return await end_to_end_rate(client, total)


def _largest(running: ClusterLab) -> float:
    brokers = running.brokers
    return max(memory_of(brokers.processes[node]).resident for node in brokers.names)
