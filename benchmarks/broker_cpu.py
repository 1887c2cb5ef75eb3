"""The leader's CPU time per task, each submitted, leased and settled, and the rate estimated from it.

`python -m benchmarks.broker_cpu` prints the figures of "The ceiling of one leader" in docs/performance.md.
Its rates for bulk submits are not published, because `benchmarks.performance` measures that figure.
"""

from __future__ import annotations

import argparse

import uvloop

from benchmarks import cluster
from benchmarks.harness import Row, Target, median
from benchmarks.pages import hardware, rounded, table
from benchmarks.unbatched import (
    CONNECTIONS,
    PAYLOAD,
    Deployment,
    Load,
    async_noop,
    cpu_ns_of,
    serving,
    steady_load,
)
from lab.processes import stop_on_signals
from tq import AsyncClient, Task

CPU = Target("broker CPU at 5,000 separate tasks/s", "% of a core", must=50, aim=25, more_is_better=False)
RATE_PER_SECOND = 5_000
WORKER_OPTIONS = ("--concurrency", "256")
RUNS = 5
SECONDS = 4
BATCHED_TASKS = 30_000
RATES = {"100 a second": 100, "1,000 a second": 1_000, "as fast as possible": 1_000_000}


async def measure(*, quick: bool) -> list[Row]:
    seconds = 2 if quick else SECONDS
    with serving(1, *WORKER_OPTIONS) as deployment:
        load = _median([await steady_load(deployment, RATE_PER_SECOND, seconds) for _ in range(RUNS)])
    how = (
        f"CPU per task times {RATE_PER_SECOND:,}; median of {RUNS} runs of {seconds} s; single submits "
        f"at random intervals from {CONNECTIONS} connections; completed {load.tasks_per_s:,.0f}/s"
    )
    return [Row(CPU, load.cpu_us_per_task * RATE_PER_SECOND / 10_000, how)]


async def _batched_load(deployment: Deployment) -> Load:
    task = async_noop.prepare(PAYLOAD).task
    async with AsyncClient(deployment.addresses) as client:
        before_ns = cpu_ns_of(deployment.leader_pid)
        rate = await cluster.end_to_end_rate(
            client, BATCHED_TASKS, lambda _: Task(task.task_type, task.payload)
        )
        return Load((cpu_ns_of(deployment.leader_pid) - before_ns) / 1000 / BATCHED_TASKS, rate)


async def _measure_traffic(nodes: int) -> dict[str, Load]:
    loads = {}
    with serving(nodes, *WORKER_OPTIONS) as deployment:
        for title, rate in RATES.items():
            runs = [await steady_load(deployment, rate, SECONDS) for _ in range(RUNS)]
            loads[f"Separate requests, {title}"] = _median(runs)
        runs = [await _batched_load(deployment) for _ in range(RUNS)]
        loads[f"Bulk submits of {cluster.BATCH_TASKS}, as fast as possible"] = _median(runs)
    return loads


def _median(runs: list[Load]) -> Load:
    return Load(*map(median, zip(*runs, strict=True)))


def _cells(load: Load) -> list[str]:
    """The CPU time per task, the rate at which it would fill one core, and the rate that was reached."""
    estimate = 1_000_000 / load.cpu_us_per_task
    return [rounded(figure) for figure in (load.cpu_us_per_task, estimate, load.tasks_per_s)]


def main() -> None:
    argparse.ArgumentParser(prog="python -m benchmarks.broker_cpu", description=__doc__).parse_args()
    with stop_on_signals():
        one, three = (uvloop.run(_measure_traffic(nodes)) for nodes in (1, 3))
    rows = ([title, *_cells(one[title]), *_cells(three[title])] for title in one)
    rates = ("Estimated tasks per second", "Measured")
    header = ("Traffic", "One node: CPU per task, µs", *rates, "Leader of three: µs", *rates)
    print(f"{hardware()}\n\n{table(header, rows, align='--:')}")


if __name__ == "__main__":
    main()
