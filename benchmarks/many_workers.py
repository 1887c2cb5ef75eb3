"""Keep 5,000 connected workers through the loss of the leader of three nodes.

Each worker is tq's own worker connection without an executor: it registers, holds one lease, sends pings and
heartbeats, and reconnects. All share this process, so they return more slowly than a real fleet would. The
brokers have default settings, except for `max_connections`. The pings of 5,000 workers take about half a
core in this process, so it needs an idle machine. With `--one-address`, workers find the leader only through
redirects, as behind a Kubernetes Service.

The leader is killed once every worker holds a lease. After all have returned and any grace period has ended,
each task must still be on its first lease. The command exits with 1 otherwise.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import resource
import sys
import time
from collections.abc import Callable

import uvloop

from benchmarks.cluster_lab import ClusterLab, cluster_lab, spread
from tq import AsyncClient, Task, ids
from tq.client.routing import parse_addresses
from tq.limits import HEARTBEAT_MS_ADVISED
from tq.messages import Abort, Delivery, Drain, Heartbeat, Recall, Reply
from tq.telemetry import logs
from tq.version import VERSION
from tq.worker.link.connection import BrokerConnection, ConnectOptions, WorkerIdentity
from tq.worker.link.result_sender import LeaseKey, Requester

WORKERS, QUICK_WORKERS = 5_000, 500
SPARE_CONNECTIONS = 1_000
START_BATCH = 250
"""Workers that connect together before the kill."""
WAIT_SECONDS_MAX = 30.0
HOLD_SECONDS = HEARTBEAT_MS_ADVISED / 1000 + 1
"""How long to watch after the last worker has returned: one heartbeat, and more than the grace period."""


class LeaseHolder:
    """A `ConnectionListener` that never finishes its task."""

    def __init__(self) -> None:
        self.leases: list[LeaseKey] = []
        self.registered_at: list[float] = []
        self.has_lost_lease = False

    def held_leases(self) -> list[LeaseKey]:
        return self.leases

    def on_registered(self, connection: Requester, lost: list[LeaseKey]) -> None:
        self.registered_at.append(time.monotonic())
        self.has_lost_lease |= bool(lost)

    def on_disconnected(self) -> None:
        pass

    def on_deliver(self, deliveries: tuple[Delivery, ...], may_gather: bool) -> None:
        self.leases = list({*self.leases, *((each.task_id, each.token) for each in deliveries)})

    def on_abort(self, push: Abort) -> None:
        self.has_lost_lease = True

    def on_recall(self, push: Recall) -> None:
        """Its tasks count as started."""

    def on_drain(self, push: Drain) -> None:
        pass

    def send_heartbeat(self, connection: Requester, deadline: float) -> asyncio.Future[Reply]:
        return connection.request(Heartbeat(), deadline)


def start_worker(number: int, holder: LeaseHolder, addresses: str) -> asyncio.Task[None]:
    identity = WorkerIdentity(
        ids.new_id(),
        f"w{number}",
        ("default",),
        ("hold",),
        HEARTBEAT_MS_ADVISED,
        "bench",
        os.getpid(),
        VERSION,
    )
    options = ConnectOptions(parse_addresses(addresses), "", None)
    return asyncio.create_task(BrokerConnection(identity, options, 1, holder, random.Random(number)).run())


async def wait_for_all(holders: list[LeaseHolder], condition: Callable[[LeaseHolder], object]) -> bool:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not all(map(condition, holders)):
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.05)
    return True


async def measure(lab: ClusterLab, count: int, *, has_one_address: bool) -> bool:
    """Print the results, and return whether every lease was kept."""
    addresses, holders = lab.addresses, [LeaseHolder() for _ in range(count)]
    worker_addresses = addresses.rpartition(",")[2] if has_one_address else addresses
    running = []
    async with AsyncClient(addresses) as client:
        await client.submit_tasks([Task("hold", timeout="1h") for _ in holders])
        for start in range(0, count, START_BATCH):
            batch = holders[start : start + START_BATCH]
            running += [start_worker(start + at, holder, worker_addresses) for at, holder in enumerate(batch)]
            if not await wait_for_all(batch, lambda holder: holder.leases):
                sys.exit(f"only {sum(bool(each.leases) for each in holders):,} workers got a lease")

        terms, killed_at = lab.leaders(), time.monotonic()
        lab.brokers.kill(lab.brokers.wait_for_leader())
        await wait_for_all(holders, lambda holder: holder.registered_at[-1] > killed_at)
        await asyncio.sleep(HOLD_SECONDS)
        stats = await client.stats()
    for task in running:
        task.cancel()

    returns = [[at - killed_at for at in each.registered_at if at > killed_at] for each in holders]
    returned = [each[0] for each in returns if each]
    lost = sum(each.has_lost_lease or len(each.leases) != 1 for each in holders)
    print(f"workers returned   {len(returned):,} of {count:,}; {sum(map(len, returns)):,} registrations")
    print(f"time from the kill {spread(returned, 's') if returned else '-'}")
    print(f"new leaders        {lab.leaders() - terms}")
    print(f"tasks in progress  {stats.in_progress_count:,}")
    print(f"leases lost        {lost:,}")
    return not lost and len(returned) == stats.in_progress_count == count


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--workers", type=int, default=WORKERS)
    parser.add_argument("--quick", dest="workers", action="store_const", const=QUICK_WORKERS)
    parser.add_argument(
        "--one-address", action="store_true", help="workers know one follower, and send no pings"
    )
    options = parser.parse_args()
    count = options.workers
    connections = count + SPARE_CONNECTIONS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if count < 1 or 0 <= hard < connections:
        parser.error(f"--workers must be at least 1, and {SPARE_CONNECTIONS:,} below `ulimit -Hn` ({hard:,})")
    logs.configure("error", "text", sys.stderr)
    with cluster_lab(env={"TQ_MAX_CONNECTIONS": str(connections)}) as lab:
        # Only now, so that the brokers have to raise their own limit.
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, connections), hard))
        return 0 if uvloop.run(measure(lab, count, has_one_address=options.one_address)) else 1


if __name__ == "__main__":
    sys.exit(main())
