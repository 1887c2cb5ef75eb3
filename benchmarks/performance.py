"""Measure throughput, latency, failover and the cost of each feature, and update docs/performance.md.

Run it on an idle machine. It takes about eight minutes on two cores.
"""

from __future__ import annotations

import argparse
import platform
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import psutil
import uvloop

from benchmarks import celery_speed, cluster, cluster_faults, rest, start_latency, unbatched
from benchmarks.cluster_lab import PAYLOAD, WARM_UP, ClusterLab, cluster_lab, submit_one_by_one
from benchmarks.floor import floor_rate
from benchmarks.harness import ROOT, Lab, cpu_seconds_of, lab, median, percentile
from benchmarks.pages import hardware, replace_generated, rounded, table
from benchmarks.workflows import tasks as workflows
from lab.processes import stop_on_signals
from tq import AsyncClient, Concurrency, Rate, Task
from tq.version import VERSION

PAGE = ROOT / "docs" / "performance.md"
BEGIN = "<!-- `python -m benchmarks.performance` writes everything from here to the next comment. -->"
RIGHT = "--:"
KEYS = 10_000
GROUP_MEMBERS = 1_000
OPTIONS_NOTE = "Each figure is a ratio to plain tasks, which were measured alongside."
LATENCY_NOTE = (
    "The handler's start is timed with `AsyncClient`, an empty `async def` task and 256 slots. The\n"
    "[comparison](comparison.md#speed) times a blocking `send` to a `def` task in a default worker's thread."
)

OPTIONS: dict[str, Callable[[int], Task]] = {
    "A payload of 10 kB": lambda _: Task("noop", PAYLOAD * 50),
    "`result_ttl`": lambda _: Task("noop", PAYLOAD, result_ttl="1h"),
    "`unique_key`": lambda number: Task("noop", PAYLOAD, unique_key=str(number)),
    "`delay` of 1 ms": lambda _: Task("noop", PAYLOAD, delay="1ms"),
    f"`concurrency`, {KEYS:,} keys": lambda number: Task(
        "noop", PAYLOAD, concurrency=Concurrency(2, key=str(number % KEYS))
    ),
    f"`rate`, {KEYS:,} keys": lambda number: Task(
        "noop", PAYLOAD, rate=Rate("1000/s", key=str(number % KEYS))
    ),
    f"`fair_by`, {KEYS:,} keys": lambda number: Task("noop", PAYLOAD, fair_by=str(number % KEYS)),
}
"""A row's title, and the task with this number."""


class Sizes(NamedTuple):
    """The Method section of the page states those of a full run."""

    rounds: int = 5
    tasks: int = 30_000
    latencies: int = 2_000
    failovers: int = 10
    celery_tasks: int = 1_000


QUICK = Sizes(rounds=1, tasks=2_000, latencies=200, failovers=2, celery_tasks=100)


class Figures(NamedTuple):
    """Tasks per second and latencies in milliseconds, by the title of their row."""

    rates: dict[str, float]
    latencies: dict[str, list[float]]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.performance", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="small sizes; only print")
    quick = parser.parse_args().quick
    sections = []
    with stop_on_signals():
        for measure in (conditions, throughput_and_latency, failover, task_options, other_features):
            started_s = time.perf_counter()
            sections.append(measure(QUICK if quick else Sizes()))
            print(f"{sections[-1]}\n", flush=True)
            print(f"{measure.__name__} took {time.perf_counter() - started_s:.0f} s", file=sys.stderr)
    if not quick:
        PAGE.write_text(replace_generated(PAGE.read_text(), BEGIN, "\n\n".join(sections)))


def conditions(sizes: Sizes) -> str:
    memory_gb = psutil.virtual_memory().total / 2**30
    floor_ms = 1000 / floor_rate(sizes.latencies)
    return (
        f"tq {VERSION}, Python {platform.python_version()}, {hardware()} and {memory_gb:.0f} GiB of memory.\n"
        f"On this machine, a bare TCP round trip with a write and an fsync takes {rounded(floor_ms)} ms."
    )


def throughput_and_latency(sizes: Sizes) -> str:
    one, three = (uvloop.run(_measure_nodes(nodes, sizes)) for nodes in (1, 3))
    for nodes, found in ((1, one), (3, three)):
        with unbatched.serving(nodes):
            found.latencies["Send to result"] = unbatched.result_latencies_ms(sizes.latencies)
    rates = table(
        ("Tasks per second", "One node", "Three nodes"),
        ([title, rounded(one.rates[title]), rounded(three.rates[title])] for title in one.rates),
        align=RIGHT,
    )
    latencies = table(
        ("Milliseconds", "One node, p50", "p99", "Three nodes, p50", "p99"),
        (
            [title, *_p50_and_p99(one.latencies[title]), *_p50_and_p99(three.latencies[title])]
            for title in one.latencies
        ),
        align=RIGHT,
    )
    return f"## Throughput\n\n{rates}\n\n## Latency\n\n{latencies}\n\n{LATENCY_NOTE}"


def failover(sizes: Sizes) -> str:
    kills = uvloop.run(cluster_faults.kill_leaders(sizes.failovers))
    if kills.lost:
        raise RuntimeError(f"{kills.lost:,} acknowledged tasks were lost")
    gaps_ms = {
        "The leader is killed": [seconds * 1000 for seconds in kills.recoveries_s],
        "Leadership is transferred": uvloop.run(cluster_faults.transfer_gaps_ms(sizes.failovers)),
    }
    rows = ([title, rounded(median(gaps)), rounded(max(gaps))] for title, gaps in gaps_ms.items())
    gaps = table(("Milliseconds without writes", "Median", "Longest"), rows, align=RIGHT)
    return f"## Failover\n\n{gaps}\n\nThe kills lost none of the {kills.acknowledged:,} acknowledged tasks."


def task_options(sizes: Sizes) -> str:
    plain_rate, plain_cpu_us = uvloop.run(_measure_option(cluster.plain_task, sizes))
    rows = []
    for title, task in OPTIONS.items():
        rate, cpu_us = uvloop.run(_measure_option(task, sizes))
        rows.append([title, rounded(rate / plain_rate), rounded(cpu_us / plain_cpu_us)])
    header = ("Option", "End-to-end rate", "Broker CPU per task")
    return f"## Cost of task options\n\n{OPTIONS_NOTE}\n\n{table(header, rows, align=RIGHT)}"


def other_features(sizes: Sizes) -> str:
    rounds = range(sizes.rounds)
    rates = {
        "Tasks submitted over REST, one per request": uvloop.run(rest.measure_single(quick=True))[0].measured,
        "Tasks submitted over REST, 1,000 per request": uvloop.run(rest.measure_batches(quick=True))[
            0
        ].measured,
    }
    with lab() as running, workflows.serving(running.directory, running.address):
        workflows.time_group(GROUP_MEMBERS // 10)
        rates["Members of a group with a join"] = median(
            [GROUP_MEMBERS / workflows.time_group(GROUP_MEMBERS) for _ in rounds]
        )
        rates["Steps of durable tasks"] = median(
            [workflows.steps_per_second(workflows.run_on_tq) for _ in rounds]
        )
    for title, case in (
        ("celery worker", celery_speed.STOCK),
        ("tq-worker --kind thread", celery_speed.THREADS),
    ):
        rates[f"Celery tasks run by `{title}`"] = median(
            [celery_speed.run_trial(*case, sizes.celery_tasks).drain_rate for _ in rounds]
        )
    rows = ([title, rounded(rate)] for title, rate in rates.items())
    return f"## REST, workflows and Celery\n\n{table(('Work', 'Per second'), rows, align=RIGHT)}"


@contextmanager
def _serving(nodes: int) -> Iterator[tuple[Lab | ClusterLab, str]]:
    """Yield one broker or a cluster, and its addresses."""
    if nodes == 1:
        with lab() as alone:
            yield alone, alone.address
    else:
        with cluster_lab() as together:
            yield together, together.addresses


async def _measure_nodes(nodes: int, sizes: Sizes) -> Figures:
    found, rounds = Figures({}, {}), range(sizes.rounds)
    shapes = {
        f"Submit, {cluster.SUBMITTERS} requests in flight": (1, cluster.SUBMITTERS),
        f"Bulk submits of {cluster.BATCH_TASKS}": (cluster.BATCH_TASKS, cluster.BATCHES_IN_FLIGHT),
    }
    with _serving(nodes) as (_, addresses):
        async with AsyncClient(addresses) as client:
            await submit_one_by_one(client, WARM_UP)
            found.latencies["Submit to acknowledgement"] = await submit_one_by_one(client, sizes.latencies)
            for title, (batch, in_flight) in shapes.items():
                rates = [
                    await cluster.submit_rate(client, sizes.tasks, batch=batch, in_flight=in_flight)
                    for _ in rounds
                ]
                found.rates[title] = median(rates)
    with _serving(nodes) as (running, addresses):
        running.start_worker(concurrency=cluster.CONCURRENCY)
        async with AsyncClient(addresses) as client:
            await cluster.warm_up(client)
            found.latencies["Submit to the handler's start"] = await start_latency.latencies_ms(
                client, sizes.latencies, cluster.RATE_PER_SECOND
            )
            rates = [await cluster.end_to_end_rate(client, sizes.tasks) for _ in rounds]
            found.rates["End to end: submit, run and store the result"] = median(rates)
    return found


async def _measure_option(task: Callable[[int], Task], sizes: Sizes) -> tuple[float, float]:
    """Return tasks per second, and the broker's CPU microseconds per task."""
    with lab() as running:
        running.start_worker(concurrency=cluster.CONCURRENCY)
        async with AsyncClient(running.address) as client:
            await cluster.warm_up(client)
            before_s = cpu_seconds_of(running.broker)
            rates = [await cluster.end_to_end_rate(client, sizes.tasks, task) for _ in range(sizes.rounds)]
            spent_s = cpu_seconds_of(running.broker) - before_s
    return median(rates), spent_s / (sizes.tasks * sizes.rounds) * 1e6


def _p50_and_p99(values: Sequence[float]) -> list[str]:
    return [rounded(percentile(values, percent)) for percent in (50, 99)]


if __name__ == "__main__":
    main()
