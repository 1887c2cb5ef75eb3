"""How costs grow from 500,000 to 5,000,000 finished tasks with random ids.

Both stores are filled first and then measured in alternating rounds, each after a restart and with only one
broker running. Submit and drain are the broker's CPU time per task, which includes compaction. The target is
a cost ratio of at most 1.3.
"""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from collections.abc import Iterator

from benchmarks.harness import Lab, Row, Target, cpu_seconds_of, lab, median
from lab.processes import broker_address
from tq import AsyncClient, Task

PAYLOAD = b"x" * 200
BATCH = 5_000
ROUNDS = 3
LOOKUPS = 3_000
SUBMITS = 50_000
IDLE_SECONDS = 10.0
CALL_SECONDS_MAX = 120.0


async def measure(*, quick: bool) -> list[Row]:
    small_total = 50_000 if quick else 500_000
    with lab() as small, lab() as large:
        known = {small: await _fill(small, small_total), large: await _fill(large, small_total * 10)}
        rounds = [[await _costs(each, known[each]) for each in (small, large)] for _ in range(ROUNDS)]
    rows = []
    for name in rounds[0][0]:
        before, after = (median([each[side][name] for each in rounds]) for side in (0, 1))
        target = Target(f"tenfold history: {name}", "times", must=1.3, aim=1.1, more_is_better=False)
        how = f"{before:.3g} with {small_total:,} finished tasks, {after:.3g} with ten times as many"
        rows.append(Row(target, after / before, f"{how}; medians of {ROUNDS} rounds"))
    return rows


def _batches(total: int, expires_at: str | None = None) -> Iterator[list[Task]]:
    for _ in range(total // BATCH):
        yield [Task("noop", PAYLOAD, task_id=str(uuid.uuid4()), expires_at=expires_at) for _ in range(BATCH)]


async def _fill(running: Lab, total: int) -> list[str]:
    """Store tasks that expire on arrival, stop the broker, and return a sample of their ids."""
    sample: list[str] = []
    async with AsyncClient(running.address) as client:
        for batch in _batches(total, expires_at="2001-01-01T00:00:00Z"):
            sample += (await client.submit_tasks(batch))[::10]
    running.broker.stop()
    return sample


async def _costs(running: Lab, known_ids: list[str]) -> dict[str, float]:
    start = time.perf_counter()
    with running.start_broker() as broker:
        running.address = broker_address(broker)
        costs = {"time to ready (s)": time.perf_counter() - start}
        async with AsyncClient(running.address) as client:
            start = time.perf_counter()
            for task_id in random.sample(known_ids, LOOKUPS):
                await client.get_task(task_id)
            costs["look-up (µs)"] = (time.perf_counter() - start) / LOOKUPS * 1e6

            cpu = cpu_seconds_of(broker)
            await asyncio.sleep(IDLE_SECONDS)
            # CPU time has a resolution of 10 ms, so an idle broker can measure as zero.
            costs["idle CPU (%)"] = max(cpu_seconds_of(broker) - cpu, 0.01) / IDLE_SECONDS * 100

            batches = list(_batches(SUBMITS))
            cpu = cpu_seconds_of(broker)
            task_ids = [await client.submit_tasks(batch) for batch in batches]
            costs["submit (µs)"] = (cpu_seconds_of(broker) - cpu) / SUBMITS * 1e6

            cpu = cpu_seconds_of(broker)
            with running.start_worker(concurrency=256):
                await client.wait_for_result(task_ids[-1][-1], CALL_SECONDS_MAX)
                costs["drain (µs)"] = (cpu_seconds_of(broker) - cpu) / SUBMITS * 1e6
    return costs
