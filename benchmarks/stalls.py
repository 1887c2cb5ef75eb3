"""How long one large request delays other clients, and how that grows with a tenfold size.

The delay is the slowest of the back-to-back submits that another client makes meanwhile. The target is a
ratio of at most 2. A maximum grows with the number of samples, so the smaller read is repeated ten times.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from urllib.request import urlopen

from benchmarks.harness import Row, Target, lab, median
from tq import AsyncClient, Task

ROUNDS = 5
BATCH = 1_000
POLL_SECONDS = 0.05
READS = {
    "statistics": "/api/v1/stats",
    "queue list": "/api/v1/queues",
    "task list": "/api/v1/tasks",
    "metrics scrape": "/metrics",
}


async def measure_queues(*, quick: bool) -> list[Row]:
    del quick  # a smaller size would fit in one page of queues
    small, large = await _read_delays(5_000, repeats=10), await _read_delays(50_000, repeats=1)
    return [_row(f"tenfold queues: {name}", small[name], large[name], 5_000) for name in READS]


async def measure_dependents(*, quick: bool) -> list[Row]:
    count = 2_000 if quick else 10_000
    small, large = await _cancel_delay(count), await _cancel_delay(count * 10)
    return [_row("tenfold dependents: cancel", small, large, count)]


def _row(name: str, small_ms: float, large_ms: float, count: int) -> Row:
    target = Target(f"{name} delays others", "times", must=2, aim=1.3, more_is_better=False)
    how = (
        f"{small_ms:.1f} ms with {count:,}, {large_ms:.1f} ms with {count * 10:,}; medians of {ROUNDS} rounds"
    )
    return Row(target, large_ms / small_ms, how)


async def _read_delays(queues: int, *, repeats: int) -> dict[str, float]:
    with lab() as running:
        addresses = running.broker.wait_for_event("ready")["addresses"]
        assert isinstance(addresses, dict), addresses
        async with AsyncClient(running.address) as client:
            # The other client's queue is the last one.
            await _submit(client, [Task("noop", queue=f"queue-{number}") for number in range(queues - 1)])
            delays = {}
            for name, path in READS.items():
                url = f"http://{addresses['rest']}{path}"
                rounds = [
                    await _delay_ms(client, asyncio.to_thread(_get, url, repeats)) for _ in range(ROUNDS)
                ]
                delays[name] = median(rounds)
            return delays


async def _cancel_delay(dependents: int) -> float:
    with lab() as running:
        async with AsyncClient(running.address) as client:
            rounds = []
            for _ in range(ROUNDS):
                root = await client.submit_task("noop")
                await _submit(client, [Task("noop", dependencies=[root])] * dependents)
                rounds.append(await _delay_ms(client, _cancel(running.address, root)))
            return median(rounds)


async def _submit(client: AsyncClient, tasks: list[Task]) -> None:
    for start in range(0, len(tasks), BATCH):
        await client.submit_tasks(tasks[start : start + BATCH])


def _get(url: str, repeats: int) -> None:
    for _ in range(repeats):
        with urlopen(url, timeout=60) as response:
            response.read()


async def _cancel(address: str, task_id: str) -> None:
    """Cancel a task and wait until all its dependents are resolved."""
    async with AsyncClient(address) as client:
        await client.cancel_task(task_id)
        while (await client.stats()).blocked_count:  # noqa: ASYNC110  the broker pushes no such event
            await asyncio.sleep(POLL_SECONDS)


async def _delay_ms(client: AsyncClient, work: Awaitable[None]) -> float:
    running = asyncio.ensure_future(work)
    slowest = 0.0
    while not running.done():
        start = time.perf_counter()
        await client.submit_task("noop")
        slowest = max(slowest, time.perf_counter() - start)
    await running
    return slowest * 1000
