"""What namespaces cost: `python -m benchmarks.namespaces`.

Each round starts a new broker for each side, and the sides alternate. A side submits tasks one per request,
with 256 requests in flight, and then one worker drains them. For the cost to `default` of the code itself,
compare with an earlier commit by `benchmarks.release`.
"""

import argparse
import asyncio
import time
from statistics import median
from typing import NamedTuple

import uvloop

from benchmarks.drain import CONCURRENCY, PAYLOAD, completed_at_least
from benchmarks.harness import cpu_seconds_of, lab, memory_of
from tq import AsyncClient
from tq.messages import CreateNamespace, NamespaceSettings
from tq.model.limits import NAMESPACES_MAX

IN_FLIGHT = 256
IDLE_SECONDS = 2.0


class Side(NamedTuple):
    """created: how many namespaces exist besides `default`. used: the one that gets the load."""

    title: str
    created: int
    used: str


SIDES = (
    Side("`default` alone", 0, "default"),
    Side(
        f"`default` beside {NAMESPACES_MAX - 1} idle namespaces (target 0.9)", NAMESPACES_MAX - 1, "default"
    ),
    Side("a named namespace", 1, "n0"),
)


class Figures(NamedTuple):
    submits_per_s: float
    drained_per_s: float
    cpu_per_task_us: float
    idle_cpu_percent: float
    idle_memory_mb: float


async def measure(side: Side, tasks: int) -> Figures:
    with lab() as running:
        async with AsyncClient(running.address) as client:
            for number in range(side.created):
                await client.call(CreateNamespace(f"n{number}", NamespaceSettings(max_waiting=tasks)))
            await client.list_tasks(limit=1)  # a read waits for the store's writes
        cpu_s = cpu_seconds_of(running.broker)
        await asyncio.sleep(IDLE_SECONDS)
        idle_percent = 100 * (cpu_seconds_of(running.broker) - cpu_s) / IDLE_SECONDS
        memory_mb = memory_of(running.broker).resident
        cpu_s = cpu_seconds_of(running.broker)
        running.address = f"tq://{running.address}/{side.used}"
        async with AsyncClient(running.address) as client:
            submit_rate = await _submit(client, tasks)
            running.start_worker(concurrency=CONCURRENCY)
            first_count, first_s = await completed_at_least(client, 1)
            last_count, last_s = await completed_at_least(client, tasks)
        cpu_us = 1e6 * (cpu_seconds_of(running.broker) - cpu_s) / tasks
    drain_rate = (last_count - first_count) / (last_s - first_s)
    return Figures(submit_rate, drain_rate, cpu_us, idle_percent, memory_mb)


async def _submit(client: AsyncClient, tasks: int) -> float:
    numbers = iter(range(tasks))

    async def send() -> None:
        for _ in numbers:
            await client.submit_task("noop", PAYLOAD)

    started_s = time.perf_counter()
    await asyncio.gather(*(send() for _ in range(IN_FLIGHT)))
    return tasks / (time.perf_counter() - started_s)


async def compare(rounds: int, tasks: int) -> None:
    figures: dict[Side, list[Figures]] = {side: [] for side in SIDES}
    for number in range(rounds):
        for side in SIDES[:: -1 if number % 2 else 1]:
            figures[side].append(await measure(side, tasks))
    print("| side | submits/s | drained/s | broker CPU per task, µs | idle CPU, % | idle memory, MB |")
    print("|---|--:|--:|--:|--:|--:|")
    for side, rows in figures.items():
        middle = Figures(*map(median, zip(*rows, strict=True)))
        pairs = list(zip(rows, figures[SIDES[0]], strict=True))
        loaded = [f"{middle[n]:,.0f} ({median(new[n] / old[n] for new, old in pairs):.2f})" for n in range(3)]
        idle = f"{middle.idle_cpu_percent:.1f} | {middle.idle_memory_mb:.0f}"
        print(f"| {side.title} | {' | '.join(loaded)} | {idle} |")
    print("\nMedians. In brackets, the median ratio to the first side in the same round.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="rounds per side (default: %(default)s)")
    parser.add_argument("--quick", action="store_true", help="a tenth of the tasks")
    arguments = parser.parse_args()
    uvloop.run(compare(arguments.rounds, 5_000 if arguments.quick else 50_000))


if __name__ == "__main__":
    main()
