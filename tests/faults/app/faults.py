"""The faults. Each one returns when it has been repaired."""

import random
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from uuid import UUID

from lab.processes import wait_until
from tests.faults.app.cluster import RESERVE_BYTES
from tests.faults.app.deployment import WORKERS, Deployment
from tests.faults.app.releases import ABOVE_STEPS, BELOW_WAIT
from tq import Client
from tq.errors import TqError

EFFECT_SECONDS_MAX = 120.0
"""How long a fault waits for the moment to strike, or for its effect."""
DRAIN_SECONDS_MAX = 120.0
PROBE_SECONDS = 2.0
RESERVE_SHARES = (0.9, 0.65)
"""Free space at which new work waits, and at which no task starts either."""
PARKED_TASKS_MIN = 3
"""A typo below the wait is noticed once it has parked this many, so that one is likely to be approved."""
OVERLOAD_SECONDS = 4
OUTAGE_SECONDS = 8
FAILOVER_SECONDS = 4
"""Added to a vendor's fault that has a failover, which stops all calls by itself for about as long."""


def pause(rng: random.Random, least: float, most: float) -> None:
    threading.Event().wait(rng.uniform(least, most))


def kill_leader(deployment: Deployment, rng: random.Random) -> None:
    brokers = deployment.cluster.brokers
    leader = brokers.wait_for_leader()
    brokers.kill(leader)
    brokers.wait_for_leader()
    pause(rng, 0, 2)
    brokers.start(leader)
    brokers.ready(leader)


def kill_worker(deployment: Deployment, rng: random.Random) -> None:
    deployment.workers.pop(rng.randrange(WORKERS)).kill()
    deployment.add_workers(1)


def kill_workers_during_a_charge(deployment: Deployment, rng: random.Random) -> None:
    """Strike between an effect and its save: the vendor has charged, and has not replied yet."""
    ledger = deployment.vendor.ledger
    start = len(ledger)
    wait_until(
        lambda: any(entry.outcome == "charged" and entry.replied is None for entry in ledger[start:]),
        EFFECT_SECONDS_MAX,
        what=lambda: "nothing is charged any more",
    )
    for worker in deployment.workers:
        worker.send(signal.SIGKILL)
    while deployment.workers:
        deployment.workers.pop().kill()
    deployment.add_workers(WORKERS)


def kill_web_after_a_commit(deployment: Deployment, rng: random.Random) -> None:
    """Strike while a task is in the outbox. A repeated upload does not send it, so the relay must."""

    def has_stopped_with_a_row() -> bool:
        if not deployment.count_outbox_rows():
            return False
        deployment.web.send(signal.SIGSTOP)
        if deployment.count_outbox_rows():
            return True
        deployment.web.send(signal.SIGCONT)
        return False

    wait_until(has_stopped_with_a_row, EFFECT_SECONDS_MAX, what=lambda: "no upload is seen", every=0.005)
    deployment.web.kill()
    deployment.start_web()


def refuse_analyses(deployment: Deployment, rng: random.Random, *, outcome: str, seconds: float) -> None:
    """Make the vendor "overloaded" or "down". Half of the time, kill the leader once it has said so."""
    vendor, has_failover = deployment.vendor, rng.random() < 0.5
    start, end = len(vendor.ledger), time.monotonic() + seconds + has_failover * FAILOVER_SECONDS
    setattr(vendor, f"{outcome}_until", end)
    if has_failover:
        wait_until(
            lambda: time.monotonic() >= end or any(each.outcome == outcome for each in vendor.ledger[start:]),
            EFFECT_SECONDS_MAX,
            what=lambda: "the clock has stopped",
        )
        pause(rng, 0, 1.5)
        kill_leader(deployment, rng)
    threading.Event().wait(end - time.monotonic())


def deploy(deployment: Deployment, rng: random.Random) -> None:
    deployment.release()
    _replace_workers(deployment, rng)


def deploy_typo_and_roll_back(deployment: Deployment, rng: random.Random) -> None:
    deployment.select_build(ABOVE_STEPS)
    _replace_workers(deployment, rng)
    wait_until(
        lambda: deployment.operator.list_tasks(parked=True).tasks or None,
        EFFECT_SECONDS_MAX,
        what=lambda: "a broken release has parked no task",
        every=0.2,
    )
    pause(rng, 0, 4)
    if rng.random() < 0.5:
        kill_leader(deployment, rng)
    deployment.select_build()
    _replace_workers(deployment, rng)


def deploy_typo_below_wait_and_retry(deployment: Deployment, rng: random.Random) -> None:
    """The release replays every saved step, so only `on_exhausted` keeps its failures from being refunded."""
    deployment.select_build(BELOW_WAIT)
    _replace_workers(deployment, rng)
    wait_until(
        lambda: len(_list_parked(deployment)) >= PARKED_TASKS_MIN,
        EFFECT_SECONDS_MAX,
        what=lambda: "a typo below the wait has parked too few tasks",
        every=0.2,
    )
    if rng.random() < 0.5:
        kill_leader(deployment, rng)
    deployment.select_build()
    _replace_workers(deployment, rng)
    wait_until(
        lambda: _retry_parked(deployment),
        EFFECT_SECONDS_MAX,
        what=lambda: "tasks stay parked after a rollback and a retry",
        every=0.2,
    )


def _list_parked(deployment: Deployment) -> list[str]:
    return [task.task_id for task in deployment.operator.list_tasks(parked=True).tasks]


def _retry_parked(deployment: Deployment) -> bool:
    """Return whether none was left."""
    task_ids = _list_parked(deployment)
    for task_id in task_ids:
        with suppress(TqError):  # a customer has cancelled it, or the next round tries again
            deployment.operator.retry_task(task_id)
            deployment.retried.add(UUID(task_id))
    return not task_ids


def _replace_workers(deployment: Deployment, rng: random.Random) -> None:
    """Replace them one at a time, so that both releases run the same tasks for a while."""
    for _ in range(WORKERS):
        deployment.add_workers(1)
        pause(rng, 0, 1)
        deployment.workers[0].stop(DRAIN_SECONDS_MAX)
        del deployment.workers[0]


def fill_disks(deployment: Deployment, rng: random.Random) -> None:
    left_bytes = int(RESERVE_BYTES * rng.choice(RESERVE_SHARES))
    fillers = [disk.fill(left_bytes) for disk in deployment.cluster.disks.values()]
    wait_until(
        lambda: _lacks_disk_space(deployment.operator),
        EFFECT_SECONDS_MAX,
        what=lambda: "the cluster accepts new work although its disks are low",
        every=0.2,
    )
    pause(rng, 2, 7)
    for filler in fillers:
        filler.unlink()


def _lacks_disk_space(operator: Client) -> bool:
    """Probe with a write, which reaches the leader. Health describes only the node that answers."""
    try:
        operator.kv.put("probe", b"", call_timeout=PROBE_SECONDS)
    except TqError as error:
        return "disk" in error.text
    return False


FAULTS: dict[str, Callable[[Deployment, random.Random], None]] = {
    "leader killed": kill_leader,
    "worker killed": kill_worker,
    "all workers killed during a charge": kill_workers_during_a_charge,
    "release deployed": deploy,
    "broken release rolled back": deploy_typo_and_roll_back,
    "typo below a wait rolled back and retried": deploy_typo_below_wait_and_retry,
    "disks low": fill_disks,
    "web service killed after a commit": kill_web_after_a_commit,
    "vendor overloaded": partial(refuse_analyses, outcome="overloaded", seconds=OVERLOAD_SECONDS),
    "vendor down": partial(refuse_analyses, outcome="down", seconds=OUTAGE_SECONDS),
}
