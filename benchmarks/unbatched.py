"""Latency and broker CPU for tasks that are sent one at a time, as most applications send them.

The tasks are `def` functions on a worker with default settings, unless a function says otherwise.
"""

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.deployment import Deployment, deployed
from benchmarks.harness import ROOT, median, percentile, until
from benchmarks.workflows.connection import connected
from lab.processes import start_worker, wait_until
from tq import App, AsyncClient, Client, current

PAYLOAD = "x" * 200
WARM_UP = 300
CONNECTIONS = 64
WAIT_S = 60.0

app = App()


@app.task(name="noop")
def noop(payload: str) -> None:
    pass


@app.task(name="async_noop")
async def async_noop(payload: str) -> None:
    pass


@app.task(name="started")
def started(payload: str) -> int:
    return time.monotonic_ns()


@app.task(name="listen")
def listen(signals: int) -> None:
    for _ in range(signals):
        current().wait_for_signal("go")


class Cost(NamedTuple):
    """Per task. A wake-up is counted whenever one of a broker's threads goes to sleep."""

    cpu_us: float
    commits: float
    leader_wake_ups: float
    follower_wake_ups: float


class Load(NamedTuple):
    """What a steady load cost the leader, and the rate that it reached."""

    cpu_us_per_task: float
    tasks_per_s: float


def median_load(loads: list[Load]) -> Load:
    return Load(*map(median, zip(*loads, strict=True)))


@contextmanager
def serving(nodes: int, *worker_options: str) -> Iterator[Deployment]:
    """Run one broker or three, and a worker that has finished a task."""
    arguments = (f"{__name__}:app", *worker_options)
    with (
        deployed(nodes) as deployment,
        start_worker(deployment.directory, deployment.addresses, *arguments, python_path=ROOT),
        connected(app, deployment.addresses),
    ):
        noop.send(PAYLOAD).result(WAIT_S)
        yield deployment


def call_times_s(call: Callable[[], object], total: int, pause_s: float) -> list[float]:
    """Return the duration of each of `total` calls, without the pause before it."""
    times_s = []
    for _ in range(total):
        if pause_s:
            time.sleep(pause_s)
        started_s = time.perf_counter()
        call()
        times_s.append(time.perf_counter() - started_s)
    return times_s


def signal_rate(tasks: int, signals: int) -> float:
    """Signals a second. Each comes once its task has left its slot, so that it causes exactly one replay."""

    def wait_until_blocked() -> None:
        wait_until(lambda: app.client.stats().blocked_count == tasks, WAIT_S, what=lambda: "tasks still run")

    handles = listen.send_many([(signals,)] * tasks)
    wait_until_blocked()
    started_s = time.perf_counter()
    for _ in range(signals):
        wait_until_blocked()
        for handle in handles:
            handle.signal("go")
    for handle in handles:
        handle.result(WAIT_S)
    return tasks * signals / (time.perf_counter() - started_s)


def with_cost(deployment: Deployment, total: int, measure: Callable[[int], float]) -> list[float]:
    """Return the figure of `total` tasks on three nodes, followed by their `Cost` to all brokers."""

    def totals() -> Cost:
        leader = deployment.leader.pid
        followers = [follower.pid for follower in deployment.followers]
        return Cost(
            sum(map(cpu_ns_of, (leader, *followers))) / 1000,
            max(node.commit_index for node in client.cluster().members),
            sleeps_of(leader),
            sum(map(sleeps_of, followers)),
        )

    with Client(deployment.addresses) as client:
        before, figure, after = totals(), measure(total), totals()
    return [figure, *((end - start) / total for start, end in zip(before, after, strict=True))]


def result_latencies_ms(total: int) -> list[float]:
    """From a send to its result, each task after the previous one."""
    took = []
    for _ in range(WARM_UP + total):
        began = time.perf_counter()
        noop.send(PAYLOAD).result(WAIT_S)
        took.append((time.perf_counter() - began) * 1000)
    return took[WARM_UP:]


def start_latencies_ms(total: int, rate_per_s: int) -> list[float]:
    """From a send to the start of its task. The results are read afterwards, so that they disturb nothing."""
    sent, began = [], time.perf_counter()
    for number in range(total):
        time.sleep(max(0.0, began + number / rate_per_s - time.perf_counter()))
        sent.append((time.monotonic_ns(), started.send(PAYLOAD)))
    return [(handle.result(WAIT_S) - sent_ns) / 1e6 for sent_ns, handle in sent]


def p50_and_p99(values: list[float]) -> list[float]:
    return [percentile(values, 50), percentile(values, 99)]


async def steady_load(deployment: Deployment, rate_per_s: float, seconds: float) -> Load:
    """Submit `async def` tasks at random intervals, after a second to warm up.

    Each connection has one request in flight, so that the client cannot merge any.
    """
    task, rng = async_noop.prepare(PAYLOAD).task, random.Random(1)

    async def submit_for(client: AsyncClient, seconds: float) -> None:
        due = time.perf_counter()
        end = due + seconds
        while (due := due + rng.expovariate(rate_per_s / CONNECTIONS)) < end and time.perf_counter() < end:
            await until(due)
            await client.submit_task(task.task_type, task.payload)

    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient(deployment.addresses)) for _ in range(CONNECTIONS)
        ]
        await asyncio.gather(*(client.health() for client in clients))
        await asyncio.gather(*(submit_for(client, 1.0) for client in clients))
        completed = (await clients[0].stats()).completed_count
        cpu_ns, began = cpu_ns_of(deployment.leader.pid), time.perf_counter()
        await asyncio.gather(*(submit_for(client, seconds) for client in clients))
        cpu_ns, took_s = cpu_ns_of(deployment.leader.pid) - cpu_ns, time.perf_counter() - began
        completed = (await clients[0].stats()).completed_count - completed
    return Load(cpu_ns / 1000 / completed, completed / took_s)


def sleeps_of(pid: int) -> int:
    """The voluntary context switches of a process's threads."""
    lines = (
        line for path in Path(f"/proc/{pid}/task").glob("*/status") for line in path.read_text().split("\n")
    )
    return sum(int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt_switches"))


def cpu_ns_of(pid: int) -> int:
    """The CPU time of a process, from Linux's clock for it. /proc counts only in steps of 10 ms."""
    return time.clock_gettime_ns((~pid << 3) | 2)
