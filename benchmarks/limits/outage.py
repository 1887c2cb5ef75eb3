"""An outage of a vendor with a backlog of tasks under a breaker, judged by the vendor's own log."""

from __future__ import annotations

import asyncio
import time
from itertools import pairwise

from benchmarks.harness import Row, Target, lab
from benchmarks.limits.tasks import COOLDOWN_SECONDS, FAILURES, call_vendor
from tq import AsyncClient

EXTRA_CALLS = Target(
    "calls in an outage beyond the running ones and one probe per cooldown",
    "calls",
    must=0,
    aim=0,
    more_is_better=False,
)
DEAD_LETTERS = Target("dead letters after the outage", "tasks", must=0, aim=0, more_is_better=False)
WORKERS, SLOTS = 2, 25
CALLS_BEFORE = 200
"""The vendor goes down after this many calls, so that every slot is in use."""
CALL_SECONDS = 0.02
RECOVERY_SECONDS_MAX = 120
POLL_SECONDS = 0.2


class Vendor:
    """Answers each connection with a status. refused_s: when each call of the outage arrived."""

    def __init__(self, outage_s: float) -> None:
        self._outage_s = outage_s
        self._calls = 0
        self.refused_s: list[float] = []

    async def answer(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._calls += 1
        now_s = time.monotonic()
        is_down = self._calls > CALLS_BEFORE and now_s < (self.refused_s or [now_s])[0] + self._outage_s
        if is_down:
            self.refused_s.append(now_s)
        await asyncio.sleep(CALL_SECONDS)
        writer.write(b"503" if is_down else b"200")
        writer.close()


async def measure(*, quick: bool) -> list[Row]:
    waiting, outage_s = (500, 7) if quick else (10_000, 60)
    vendor = Vendor(outage_s)
    with lab() as running:
        async with (
            await asyncio.start_server(vendor.answer, "127.0.0.1", 0) as server,
            AsyncClient(running.address) as client,
            asyncio.timeout(outage_s + RECOVERY_SECONDS_MAX),
        ):
            port, total = server.sockets[0].getsockname()[1], CALLS_BEFORE + waiting
            await client.submit_tasks([call_vendor.prepare(port).task for _ in range(total)])
            for number in range(WORKERS):
                running.start_worker(concurrency=SLOTS, name=f"w{number}", app="benchmarks.limits.tasks:app")
            while (stats := await client.stats()).completed_count + stats.dead_letter_count < total:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
    first = [at_s for at_s in vendor.refused_s if at_s < vendor.refused_s[0] + COOLDOWN_SECONDS]
    probes = vendor.refused_s[len(first) :]
    # Until the breaker has counted its failures, each one frees a slot for another call.
    extra = max(0, len(first) - (WORKERS * SLOTS + FAILURES - 1))
    extra += sum(later - earlier < COOLDOWN_SECONDS for earlier, later in pairwise(probes))
    how = f"{outage_s} s, {waiting:,} waiting tasks, {WORKERS * SLOTS} slots, {COOLDOWN_SECONDS} s cooldown"
    return [
        Row(EXTRA_CALLS, extra, f"{how}; {len(first)} calls at the start, then {len(probes)} probes"),
        Row(DEAD_LETTERS, stats.dead_letter_count, how),
    ]
