"""Latency and broker CPU for tasks that are sent one at a time, as most applications send them.

`benchmarks.release` runs this module in older trees too, so it uses only what 0.3.0 has. The tasks are `def`
functions on a worker with default settings, unless a function says otherwise.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.cluster_lab import cluster_lab
from benchmarks.harness import ROOT, lab, percentile, until
from lab.processes import start_worker
from tq import App, AsyncClient, Client, current

PAYLOAD = "x" * 200
WARM_UP = 300
CONNECTIONS = 64
WAIT_S = 60.0

app = App()


@app.task(name="noop")
def noop(payload: str) -> None:
    pass


@app.task(name="unserved", queue="idle")
def unserved(payload: str) -> None:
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


class Deployment(NamedTuple):
    addresses: str
    leader_pid: int
    follower_pids: tuple[int, ...] = ()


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


@contextmanager
def serving(nodes: int, *worker_options: str) -> Iterator[Deployment]:
    """Run one broker or three, and a worker that has finished a task. It does not serve the queue `idle`."""
    with ExitStack() as stack:
        if nodes == 1:
            alone = stack.enter_context(lab())
            directory, deployment = alone.directory, Deployment(alone.address, alone.broker.pid)
        else:
            cluster = stack.enter_context(cluster_lab())
            brokers = cluster.brokers
            process_of = getattr(brokers, "process", None) or brokers.processes.__getitem__  # as in 0.3.0
            leader = brokers.wait_for_leader()
            followers = tuple(process_of(name).pid for name in brokers.names if name != leader)
            directory = cluster.directory
            deployment = Deployment(cluster.addresses, process_of(leader).pid, followers)
        arguments = ("benchmarks.unbatched:app", "--queues", "default", *worker_options)
        stack.enter_context(start_worker(directory, deployment.addresses, *arguments, python_path=ROOT))
        os.environ["TQ_BROKER_ADDR"] = deployment.addresses
        stack.callback(os.environ.pop, "TQ_BROKER_ADDR")
        stack.callback(app.close)
        noop.send(PAYLOAD).result(WAIT_S)
        yield deployment


def send_rate(total: int) -> float:
    """Sends a second, each after the previous acknowledgement. No worker takes the tasks."""
    began = time.perf_counter()
    for _ in range(total):
        unserved.send(PAYLOAD)
    return total / (time.perf_counter() - began)


def signal_rate(tasks: int, signals: int) -> float:
    """Signal the tasks in turn, so that most signals wake their task and make it replay."""
    handles = listen.send_many([(signals,)] * tasks)
    started_s = time.perf_counter()
    for handle in handles * signals:
        handle.signal("go")
    for handle in handles:
        handle.result(WAIT_S)
    return tasks * signals / (time.perf_counter() - started_s)


def with_cost(deployment: Deployment, total: int, measure: Callable[[int], float]) -> list[float]:
    """Return the figure of `total` tasks on three nodes, followed by their `Cost` to all brokers."""

    def totals() -> Cost:
        leader, followers = deployment.leader_pid, deployment.follower_pids
        return Cost(
            sum(map(cpu_ns_of, (leader, *followers))) / 1000,
            max(node.commit_index for node in client.cluster().members),
            sleeps_of(leader),
            sum(map(sleeps_of, followers)),
        )

    with Client(deployment.addresses) as client:
        measure(WARM_UP)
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
        cpu_ns, began = cpu_ns_of(deployment.leader_pid), time.perf_counter()
        await asyncio.gather(*(submit_for(client, seconds) for client in clients))
        cpu_ns, took_s = cpu_ns_of(deployment.leader_pid) - cpu_ns, time.perf_counter() - began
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
