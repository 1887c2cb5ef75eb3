"""What one tenant's flood, and counting and cancelling its tasks, cost the other tenants on three nodes.

Another tenant sends 100 tasks a second throughout, and a worker has free slots for them. Each figure is
compared with that tenant's median just before. The heavy tenant has a tenth of the tasks, and no worker
serves them. Counting and cancelling are also timed with a tenth of `--tasks`. Exits with 1 on a miss.
"""

import argparse
import asyncio
import struct
import sys
import time
from collections.abc import Awaitable
from contextlib import suppress
from typing import NamedTuple

from benchmarks.cluster_lab import ClusterLab, cluster_lab
from benchmarks.harness import HEADER, Row, Target, median
from tq import AsyncClient, Task
from tq.errors import QueueFull, TqError

FAILED = Target("Failed sends of another tenant during a flood", "sends", 0, 0, False)
START = Target("Its median time to start, against an idle broker", "times", 2, 1.2, False)
ELECTIONS = Target("Elections while counting and cancelling", "elections", 0, 0, False)
HEAVY = "noisy"
SHARE = 10
"""The heavy tenant has one task in this many."""
BATCH = 1_000
FLOODERS, FLOOD_BATCH = 100, 10
INTERVAL_S = 0.01
BASELINE_S = 3


class Sends(NamedTuple):
    """The other tenant's sends over `seconds`, with their medians."""

    seconds: float
    failed: int
    send_ms: float
    start_ms: float


async def beside[Result](client: AsyncClient, work: Awaitable[Result]) -> tuple[Result, Sends]:
    """Send as another tenant until the work ends."""
    began_s, running = time.monotonic(), asyncio.ensure_future(work)
    sent, started, failed = [], [], 0
    while not running.done():
        before_ns = time.monotonic_ns()
        try:
            # Shorter than the pause after a refusal, so that a retry hides none.
            task_id = await client.submit_task("started", fair_by="calm", call_timeout=0.9)
        except TqError:
            failed += 1
        else:
            sent.append((time.monotonic_ns() - before_ns) / 1e6)
            started.append((struct.unpack(">q", await client.wait_for_result(task_id))[0] - before_ns) / 1e6)
        await asyncio.wait([running], timeout=INTERVAL_S)
    return running.result(), Sends(time.monotonic() - began_s, failed, median(sent), median(started))


async def idle(client: AsyncClient) -> Sends:
    await beside(client, asyncio.sleep(1))
    return (await beside(client, asyncio.sleep(BASELINE_S)))[1]


async def fill(client: AsyncClient, total: int, share: int) -> None:
    for first in range(0, total, BATCH):
        numbers = range(first, min(first + BATCH, total))
        keys = (HEAVY if number % share == 0 else f"tenant-{number % 1_000}" for number in numbers)
        await client.submit_tasks([Task("unserved", fair_by=key) for key in keys])


async def keep_flooding(client: AsyncClient, delay_s: float) -> None:
    await asyncio.sleep(delay_s)
    while True:
        with suppress(QueueFull):
            await client.submit_tasks([Task("unserved", fair_by=HEAVY) for _ in range(FLOOD_BATCH)])


async def flood(cluster: ClusterLab, threshold: int) -> list[Row]:
    async with AsyncClient(cluster.addresses) as other, AsyncClient(cluster.addresses) as heavy:
        before = await idle(other)
        await fill(heavy, threshold, 1)
        flooders = [asyncio.create_task(keep_flooding(heavy, n / FLOODERS)) for n in range(FLOODERS)]
        during = await idle(other)
        for flooder in flooders:
            flooder.cancel()
        await asyncio.gather(*flooders, return_exceptions=True)
        assert await held_by_heavy(heavy) == threshold
    how = f"{during.start_ms:.2f} ms against {before.start_ms:.2f} ms"
    return [
        Row(FAILED, during.failed, f"{threshold:,} waiting, and {FLOODERS} refused senders"),
        Row(START, during.start_ms / before.start_ms, how),
    ]


async def held_by_heavy(client: AsyncClient) -> int:
    return (await client.count_tasks(key=HEAVY)).total


async def act(cluster: ClusterLab, total: int) -> dict[str, Sends]:
    async with AsyncClient(cluster.addresses) as other, AsyncClient(cluster.addresses) as operator:
        await fill(operator, total, SHARE)
        sends = {"idle": await idle(other)}
        counted, sends["count"] = await beside(other, held_by_heavy(operator))
        cancelled, sends["cancel"] = await beside(other, operator.cancel_tasks(key=HEAVY))
    assert counted == cancelled == total // SHARE
    return sends


def measure_flood(threshold: int) -> list[Row]:
    with cluster_lab(sections={"broker": {"queue_depth_threshold": threshold}}) as cluster:
        cluster.start_worker(concurrency=4).wait_for_event("ready")
        return asyncio.run(flood(cluster, threshold))


def measure_actions(total: int) -> list[Row]:
    sizes, elections = [], 0
    for tasks in (total // 10, total):
        with cluster_lab(sections={"broker": {"queue_depth_threshold": 2 * total}}) as cluster:
            cluster.start_worker(concurrency=4).wait_for_event("ready")
            leaders = cluster.leaders()
            sizes.append(asyncio.run(act(cluster, tasks)))
            elections += cluster.leaders() - leaders
    small, large = sizes
    rows = [Row(ELECTIONS, elections, f"{total // SHARE:,} among {total:,} tasks")]
    for action in ("count", "cancel"):
        sends, before_ms = large[action], large["idle"].send_ms
        slower = Target(f"Another tenant's median send during the {action}", "times", 2, 1.2, False)
        growth = Target(f"The {action}'s time, against a tenth of the tasks", "times", 12, 10, False)
        times = f"{sends.seconds:.2f} s against {small[action].seconds:.2f} s"
        rows += [
            Row(slower, sends.send_ms / before_ms, f"{sends.send_ms:.2f} ms against {before_ms:.2f} ms"),
            Row(growth, sends.seconds / small[action].seconds, times),
        ]
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000_000, help="all tenants' tasks; a multiple of 100")
    tasks = parser.parse_args().tasks
    rows = measure_flood(tasks // SHARE) + measure_actions(tasks)
    print(HEADER, *(row.markdown() for row in rows), sep="\n")
    return int(any(row.verdict == "MISS" for row in rows))


if __name__ == "__main__":
    sys.exit(main())
