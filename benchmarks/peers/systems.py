"""The compared systems: their servers, guarantees and worker settings. Imports none of them."""

import os
from collections.abc import Mapping
from typing import NamedTuple

from benchmarks.peers.workloads import WORKLOADS

CORES = len(os.sched_getaffinity(0))


class Workers(NamedTuple):
    """How to start the workers for one workload.

    options: appended to the system's worker command.
    env: `NAME=value` words for the workers and the client.
    copies: how many times the command is started.
    is_async: tq only; send the `async def` variant of the task.
    """

    options: str = ""
    env: str = ""
    copies: int = 1
    is_async: bool = False

    def describe(self) -> str:
        command = f"{self.env} {self.options}".strip()
        parts = (
            f"`{command}`" if command else "",
            f"started {self.copies} times" if self.copies > 1 else "",
            "`async def`" if self.is_async else "",
        )
        return ", ".join(filter(None, parts))


class System(NamedTuple):
    """One system. `name` is also the prefix of its `*_peer` module, and `package` gives its version."""

    name: str
    title: str
    package: str
    server: str
    command: str
    defaults: str
    guarantee: str
    tuned: Mapping[str, Workers]
    fill_s: float = 2.0
    """How long to send the backlog for a drain of the default length."""
    spare_tasks: int = 1_000
    """The part of the backlog that keeps the workers' prefetch full until a drain ends."""
    automatic: Mapping[str, Workers] = {}
    """Settings that are the same for every workload, by their title."""

    @property
    def settings(self) -> tuple[str, ...]:
        return ("default", *self.automatic, "tuned")

    def workers(self, settings: str, workload: str) -> Workers:
        return self.tuned[workload] if settings == "tuned" else self.automatic.get(settings, Workers())


ASYNC = Workers(is_async=True)
AUTO = Workers("--processes auto")
ASYNC_AUTO = AUTO._replace(is_async=True)

TQ = System(
    "tq",
    "tq",
    package="tq",
    server="tq",
    command="tq-worker benchmarks.peers.tq_peer:app",
    defaults="1 process, adaptive slots and prefetch",
    guarantee="Acknowledges after the task. Stores each task's state, attempts and result.",
    tuned={
        "noop": Workers("--concurrency 1000", is_async=True),
        "io": Workers("--concurrency 1000", is_async=True),
        "cpu": Workers(f"--processes {CORES} --concurrency 1"),
    },
    fill_s=3.0,
    spare_tasks=3_000,
    automatic={"default, `async def`": ASYNC, "all cores": AUTO, "all cores, `async def`": ASYNC_AUTO},
)

CELERY_QUIET = "--without-gossip --without-mingle --without-heartbeat"
# Two per core, because a worker waits for several synced Redis writes per task.
_CELERY_SOLO = Workers(f"--pool solo --prefetch-multiplier 64 {CELERY_QUIET}", "ACKS_LATE=1", 2 * CORES)
CELERY = System(
    "celery",
    "Celery",
    package="celery",
    server="redis",
    command="celery --app benchmarks.peers.celery_peer worker",
    defaults=f"prefork, {CORES} processes, prefetch multiplier 4",
    guarantee="By default acknowledges before the task, so a crash loses it; tuned, after it. No results.",
    tuned={
        "noop": _CELERY_SOLO,
        "io": Workers(f"--pool gevent --concurrency 25 {CELERY_QUIET}", "ACKS_LATE=1", 2 * CORES),
        "cpu": _CELERY_SOLO,
    },
)

DRAMATIQ_PREFETCH = "dramatiq_queue_prefetch=500"
DRAMATIQ = System(
    "dramatiq",
    "Dramatiq",
    package="dramatiq",
    server="redis",
    command="dramatiq benchmarks.peers.dramatiq_peer",
    defaults=f"{CORES} processes of 8 threads, prefetch 16",
    guarantee="Acknowledges after the task. No results.",
    tuned={
        "noop": Workers(f"--processes {CORES} --threads 4", DRAMATIQ_PREFETCH),
        "io": Workers(f"--processes {CORES} --threads 64", DRAMATIQ_PREFETCH),
        "cpu": Workers(f"--processes {CORES} --threads 4", DRAMATIQ_PREFETCH),
    },
)

_TASKIQ_TUNED = Workers(
    f"--workers {CORES} --max-async-tasks 100 --max-prefetch 100 --no-parse --log-level WARNING"
)
TASKIQ = System(
    "taskiq",
    "taskiq",
    package="taskiq",
    server="redis",
    command="taskiq worker benchmarks.peers.taskiq_peer:broker",
    defaults="2 processes of 100 coroutines, a log line per task",
    guarantee="Acknowledges after the task. No results.",
    tuned=dict.fromkeys(WORKLOADS, _TASKIQ_TUNED),
)

_REPID_TUNED = Workers("--uvloop --tasks-limit 200 --batch-size 100 --claim-interval 30", copies=CORES)
REPID = System(
    "repid",
    "Repid",
    package="repid",
    server="redis",
    command="python -m benchmarks.peers.repid_peer",
    defaults="1 process of 1,000 coroutines, reads of 10",
    guarantee="Acknowledges after the task. Redelivers a dead worker's tasks only when tuned. No results.",
    tuned=dict.fromkeys(WORKLOADS, _REPID_TUNED),
)

BLITZQ = System(
    "blitzq",
    "BlitzQ",
    package="blitzq",
    server="redis",
    command="blitzq worker benchmarks.peers.blitzq_peer:queue",
    defaults="1 process of 100 coroutines",
    guarantee="Acknowledges after the task. Stores results by default, and none when tuned.",
    tuned=dict.fromkeys(WORKLOADS, Workers("--concurrency 500", "RESULTS=0", CORES)),
    fill_s=3.0,
    spare_tasks=3_000,
)

RABBITMQ = System(
    "rabbitmq",
    "RabbitMQ, bare client",
    package="pika",
    server="rabbitmq",
    command="python -m benchmarks.peers.rabbitmq_peer",
    defaults="1 blocking consumer, no prefetch limit, an acknowledgement per message",
    guarantee="Acknowledges after the task. No serialization, retries, timeouts or results.",
    tuned={
        "noop": Workers("--ack-every 100", "PREFETCH=1000"),
        "io": Workers("--ack-every 100 --nonblocking-io", "PREFETCH=1000"),
        "cpu": Workers("--ack-every 20", "PREFETCH=100", CORES),
    },
    fill_s=4.0,  # it drains several times as fast as it fills
    spare_tasks=3_000,
)

SYSTEMS = {system.name: system for system in (TQ, CELERY, DRAMATIQ, TASKIQ, REPID, BLITZQ, RABBITMQ)}
