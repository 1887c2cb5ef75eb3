"""The idle CPU that 10,000 schedules add to a broker while none is due."""

from __future__ import annotations

import asyncio
import sys
from datetime import UTC, datetime

from benchmarks.harness import Row, Target, cpu_seconds_of, lab
from tq import AsyncClient, Task

ADDED_CPU = Target(
    "10,000 schedules that are not due: added idle CPU",
    "% of a core",
    must=0.5,
    aim=0.2,
    more_is_better=False,
)
SCHEDULES = 10_000
BATCH = 500
SETTLE_SECONDS = 6.0
"""Lets the store sync the writes before the measurement."""


async def measure(*, quick: bool) -> list[Row]:
    seconds = 10 if quick else 30
    month = (datetime.now(UTC).month + 5) % 12 + 1
    with lab() as empty, lab() as loaded:
        async with AsyncClient(loaded.address) as client:
            for first in range(0, SCHEDULES, BATCH):
                await asyncio.gather(
                    *(
                        client.schedules.set(f"s{n}", Task("noop"), cron=f"{n % 60} {n % 24} 1 {month} *")
                        for n in range(first, first + BATCH)
                    )
                )
        await asyncio.sleep(SETTLE_SECONDS)
        brokers = (empty.broker, loaded.broker)
        before = [cpu_seconds_of(broker) for broker in brokers]
        await asyncio.sleep(seconds)
        without, with_them = (
            (cpu_seconds_of(broker) - start) / seconds * 100
            for broker, start in zip(brokers, before, strict=True)
        )
    how = f"two brokers side by side for {seconds} s: {without:.2f} % without, {with_them:.2f} % with them"
    return [Row(ADDED_CPU, with_them - without, how)]


if __name__ == "__main__":
    for row in asyncio.run(measure(quick="--quick" in sys.argv)):
        sys.stdout.write(f"{row.markdown()}\n")
