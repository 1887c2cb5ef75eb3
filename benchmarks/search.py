"""A broker's drain rate while searches run without a break, against its rate without them.

One broker and worker drain a backlog in alternating turns, so that both cases see the same machine. The
searches match nothing, so they decode the arguments of every task.
"""

from __future__ import annotations

import asyncio
import time

import msgpack

from benchmarks.harness import Row, Target, lab, median
from tq import AsyncClient, Task
from tq.task import DEFAULT_QUEUE

RATIO = Target("drain rate while searching", "times", must=0.9, aim=0.95, more_is_better=True)
STATUSES = ("", "pending", "completed", "completed")
"""The status filter of each concurrent search."""
BATCH = 1_000
TURN_TASKS = 15_000
POLL_SECONDS = 0.02
WAIT_SECONDS_MAX = 120.0
IDLE_SECONDS = 2.5
"""Long enough for the broker to stop throttling."""


class _Searches:
    """Searches that start again when they end. Leaving the block waits for the requests in progress."""

    def __init__(self, client: AsyncClient, statuses: tuple[str, ...]) -> None:
        self._client = client
        self._statuses = statuses
        self._is_wanted = True
        self.scanned = 0

    async def __aenter__(self) -> _Searches:
        self._running = [asyncio.create_task(self._search(status)) for status in self._statuses]
        return self

    async def __aexit__(self, *error: object) -> None:
        self._is_wanted = False
        await asyncio.gather(*self._running)

    async def _search(self, status: str) -> None:
        cursor = 0
        while self._is_wanted:
            page = await self._client.search_tasks("absent", status=status, cursor=cursor)
            self.scanned += page.scanned
            cursor = page.next_cursor


async def measure(*, quick: bool) -> list[Row]:
    pairs = 3 if quick else 9
    with lab() as running:
        async with AsyncClient(running.address) as client:
            await _submit(client, 3 * TURN_TASKS)
            await asyncio.sleep(IDLE_SECONDS)
            began = time.perf_counter()
            idle_rate = (await client.search_tasks("absent")).scanned / (time.perf_counter() - began)
            running.start_worker(concurrency=256)
            await _completed(client, 1)
            turns = [(await _turn(client, ()), await _turn(client, STATUSES)) for _ in range(pairs)]
    ratios = [searching[0] / alone[0] for alone, searching in turns]
    how = (
        f"median of {pairs} pairs of turns ({min(ratios):.2f} to {max(ratios):.2f}) of {TURN_TASKS:,} tasks: "
        f"{median([alone[0] for alone, _ in turns]):,.0f}/s alone, "
        f"{median([searching[0] for _, searching in turns]):,.0f}/s with {len(STATUSES)} searches, "
        f"which scanned {median([searching[1] for _, searching in turns]):,.0f} tasks/s "
        f"({idle_rate:,.0f}/s when idle)"
    )
    return [Row(RATIO, median(ratios), how)]


async def _submit(client: AsyncClient, count: int) -> None:
    for first in range(0, count, BATCH):
        payloads = (msgpack.packb([[order], {"currency": "EUR"}]) for order in range(first, first + BATCH))
        await client.submit_tasks([Task("noop", payload) for payload in payloads])


async def _turn(client: AsyncClient, statuses: tuple[str, ...]) -> tuple[float, float]:
    """Return the tasks drained and the tasks scanned per second."""
    await client.pause_queue(DEFAULT_QUEUE)
    await _submit(client, 4 * TURN_TASKS - (await client.stats()).pending_count)
    await client.resume_queue(DEFAULT_QUEUE)
    first, began = (await client.stats()).completed_count, time.perf_counter()
    async with _Searches(client, statuses) as running:
        last = await _completed(client, first + TURN_TASKS)
        drain_rate = (last - first) / (time.perf_counter() - began)
    return drain_rate, running.scanned / (time.perf_counter() - began)


async def _completed(client: AsyncClient, count: int) -> int:
    """Wait for at least `count` completed tasks, and return their number."""
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        while True:
            completed = (await client.stats()).completed_count
            if completed >= count:
                return completed
            await asyncio.sleep(POLL_SECONDS)
