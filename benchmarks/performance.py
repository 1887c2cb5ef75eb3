"""Measure throughput, latency and the cost of each feature.

A run updates docs/operations/performance.md.

Run it on an idle machine. Each section is printed and written
as soon as it is measured, so after a failure you can name the sections that remain.
"""

import argparse
import platform
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import NamedTuple

import psutil
import uvloop

from benchmarks import (
    celery_speed,
    cluster,
    production,
    rest,
    senders,
    unbatched,
)
from benchmarks.cluster_lab import PAYLOAD, WARM_UP, ClusterLab, cluster_lab, submit_one_by_one
from benchmarks.fleet import load as fleet
from benchmarks.floor import floor_rate
from benchmarks.harness import ROOT, Lab, in_turns, lab, median, percentile
from benchmarks.pages import hardware, replace_generated, rounded, table
from benchmarks.unbatched import Load, cpu_ns_of
from benchmarks.workflows import tasks as workflows
from lab.processes import stop_on_signals
from tq import AsyncClient, Concurrency, Rate, Task
from tq.version import VERSION

PAGE = ROOT / "docs/operations/performance.md"
BEGIN = (
    "<!-- `python -m benchmarks.performance {section}` writes everything from here to the next comment. -->"
)
RIGHT = "--:"
KEYS = 10_000
GROUP_MEMBERS = 1_000
CONDITIONS_NOTE = (
    "Unless a section says otherwise, a task has a 200-byte payload and an empty `async def` handler, one\n"
    "worker has 256 slots, and a rate is the median of five rounds. Brokers, client and worker share the\n"
    "machine, and rates vary by 20 % or more between runs."
)
THROUGHPUT_NOTE = (
    "A round has 30,000 tasks. Submits are timed without a worker, with four bulk submits in flight. Each\n"
    "latency is that of 2,000 tasks, sent one after another. Send to result uses a `def` task on a default\n"
    "worker."
)
SENDS_NOTE = (
    "A round has 500 sends without a pause, and 50 with a pause of 9 ms before each, while a default worker\n"
    "runs them. The last column is what a send adds to a request in a web application."
)
FLEET_NOTE = (
    "Here 200 senders each send one task at a time for 2 s, with at most 400 unfinished, to 50 workers with\n"
    "four slots. The CPU time is the leader's, from a task's submit to its result. One second divided by\n"
    "that time is the most tasks a second for a leader with a core to itself."
)
OPTIONS_NOTE = "Each figure is a ratio to plain tasks, measured in turns on a new node, in rounds of 15,000."
FEATURES_NOTE = (
    "REST makes 4,000 requests over 16 connections, or 30 bulk submits over two. Workflows run on 1,000\n"
    "slots: a group of 1,000 members, or 100 concurrent tasks of 50 steps. Celery drains a backlog of 1,000\n"
    "tasks with results and `acks_late`."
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
    """The notes above state those of a full run."""

    rounds: int = 5
    tasks: int = 30_000
    latencies: int = 2_000
    celery_tasks: int = 1_000
    option_tasks: int = 15_000
    sends: int = 500
    spaced_sends: int = 50
    fleet_s: float = 2.0


QUICK = Sizes(
    rounds=1,
    tasks=2_000,
    latencies=200,
    celery_tasks=100,
    option_tasks=500,
    sends=50,
    spaced_sends=5,
    fleet_s=0.2,
)


class Figures(NamedTuple):
    """Tasks per second and latencies in milliseconds, by the title of their row."""

    rates: dict[str, float]
    latencies: dict[str, list[float]]


def conditions(sizes: Sizes) -> str:
    memory_gb = psutil.virtual_memory().total / 2**30
    floor_ms = 1000 / floor_rate(sizes.latencies)
    return (
        f"tq {VERSION}, Python {platform.python_version()}, {hardware()} and {memory_gb:.0f} GiB of memory.\n"
        f"On this machine, a bare TCP round trip with a write and an fsync takes {rounded(floor_ms)} ms."
        f"\n\n{CONDITIONS_NOTE}"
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
    return f"## Throughput\n\n{rates}\n\n## Latency\n\n{latencies}\n\n{THROUGHPUT_NOTE}"


def task_options(sizes: Sizes) -> str:
    rows = [
        [title, *map(rounded, uvloop.run(_option_ratios(task, sizes)))] for title, task in OPTIONS.items()
    ]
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
    workers = (("celery worker", celery_speed.STOCK), ("tq-worker --kind thread", celery_speed.THREADS))
    drain_rates = defaultdict(list)
    for command, case in in_turns(workers, sizes.rounds):
        drain_rates[command].append(celery_speed.run_trial(*case, sizes.celery_tasks).drain_rate)
    rates |= {f"Celery tasks run by `{command}`": median(found) for command, found in drain_rates.items()}
    rows = ([title, rounded(rate)] for title, rate in rates.items())
    figures = table(("Work", "Per second"), rows, align=RIGHT)
    return f"## REST, workflows and Celery\n\n{figures}\n\n{FEATURES_NOTE}"


def single_sends(sizes: Sizes) -> str:
    rates = defaultdict(list)
    times_ms = defaultdict(list)
    with senders.serving(1) as one, ExitStack() as stack:
        kinds = {
            "`send` with TLS, an API key, quotas and two limits": production.sending(),
            "`asend`": senders.asynchronous(one),
            "Django's `enqueue`": senders.with_django(one),
            "Celery's `apply_async`": senders.with_celery(one),
        }
        opened = [(title, stack.enter_context(kind)) for title, kind in kinds.items()]
        for _, sender in opened:
            sender.rate(sizes.sends)  # warm-up
        for title, sender in in_turns(opened, sizes.rounds):
            rates[title].append(sender.rate(sizes.sends))
            times_ms[title].append(sender.spaced_ms(sizes.spaced_sends))
    rows = ([title, rounded(median(rates[title])), rounded(median(times_ms[title]))] for title in kinds)
    figures = table(("One task at a time", "Sends a second", "A send after a pause, ms"), rows, align=RIGHT)
    return f"## Single sends\n\n{figures}\n\n{SENDS_NOTE}"


def fleet_ceiling(sizes: Sizes) -> str:
    one, three = (fleet.measure_all(nodes, sizes.rounds, sizes.fleet_s) for nodes in (1, 3))
    rows = ([traffic.title, *map(rounded, (*one[traffic], *three[traffic]))] for traffic in fleet.TRAFFIC)
    header = (
        "Traffic",
        "One node: CPU per task, µs",
        "One node: tasks per second",
        "Three nodes: leader's CPU per task, µs",
        "Three nodes: tasks per second",
    )
    return f"{table(header, rows, align=RIGHT)}\n\n{FLEET_NOTE}"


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
            found.latencies["Submit to acknowledgement"] = await submit_one_by_one(client, sizes.latencies)
            rates = [await cluster.end_to_end_rate(client, sizes.tasks) for _ in rounds]
            found.rates["End to end: submit, run and store the result"] = median(rates)
    return found


async def _option_ratios(task: Callable[[int], Task], sizes: Sizes) -> tuple[float, float]:
    """Return the rate and the broker's CPU time per task, as ratios to those of plain tasks."""
    plain: list[Load] = []
    with_option: list[Load] = []
    async with (
        _end_to_end(cluster.plain_task, sizes.option_tasks) as run_plain,
        _end_to_end(task, sizes.option_tasks) as run_with_option,
    ):
        for run, loads in in_turns([(run_plain, plain), (run_with_option, with_option)], sizes.rounds):
            loads.append(await run())
    pairs = list(zip(with_option, plain, strict=True))
    return (
        median([load.tasks_per_s / baseline.tasks_per_s for load, baseline in pairs]),
        median([load.cpu_us_per_task / baseline.cpu_us_per_task for load, baseline in pairs]),
    )


@asynccontextmanager
async def _end_to_end(
    task: Callable[[int], Task], total: int
) -> AsyncIterator[Callable[[], Awaitable[Load]]]:
    """Start a broker and a worker, and yield a function that measures one round of `total` tasks."""

    async def run() -> Load:
        before_ns = cpu_ns_of(running.broker.pid)
        rate = await cluster.end_to_end_rate(client, total, task)
        return Load((cpu_ns_of(running.broker.pid) - before_ns) / 1000 / total, rate)

    with lab() as running:
        running.start_worker(concurrency=cluster.CONCURRENCY)
        async with AsyncClient(running.address) as client:
            await cluster.warm_up(client)
            yield run


def _p50_and_p99(values: Sequence[float]) -> list[str]:
    return [rounded(percentile(values, percent)) for percent in (50, 99)]


SECTIONS = {
    "conditions": conditions,
    "fleet": fleet_ceiling,
    "sends": single_sends,
    "throughput": throughput_and_latency,
    "options": task_options,
    "features": other_features,
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.performance", description=__doc__)
    parser.add_argument("sections", nargs="*", help=f"any of {', '.join(SECTIONS)} (default: all)")
    parser.add_argument("--quick", action="store_true", help="small sizes; only print")
    arguments = parser.parse_args()
    if unknown := set(arguments.sections) - set(SECTIONS):
        parser.error(f"no section is named {min(unknown)}; choose from {', '.join(SECTIONS)}")
    with stop_on_signals():
        for name in arguments.sections or SECTIONS:
            started_s = time.perf_counter()
            text = SECTIONS[name](QUICK if arguments.quick else Sizes())
            print(f"{text}\n", flush=True)
            print(f"{name} took {time.perf_counter() - started_s:.0f} s", file=sys.stderr)
            if not arguments.quick:
                PAGE.write_text(replace_generated(PAGE.read_text(), BEGIN.format(section=name), text))


if __name__ == "__main__":
    main()
