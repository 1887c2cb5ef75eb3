"""The faults, each with the checks that it took effect."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from benchmarks.peers.failures.clients import Clients, Figures
from benchmarks.peers.failures.cluster import Cluster
from lab.processes import ProcessFailed, wait_until

WATCH_S = 12.0
"""The least time for which a fault is watched. It exceeds an election and tq's 5 s of grace for a worker."""
CLOSE_SECONDS_MAX = 5.0


def lose_leader(cluster: Cluster, clients: Clients, *, is_silent: bool) -> Figures:
    clients.start()
    leader = cluster.leader()
    if cluster.count_connections(leader) < 2:
        raise ProcessFailed(f"the leader {leader} lacks a sender or a worker")
    fault_s = time.monotonic()
    with _switched_off(cluster, leader) if is_silent else _killed(cluster, leader):
        gone_s = time.monotonic()
        time.sleep(WATCH_S)
        if clients.wait_for_all("sent", gone_s):
            print(f"  {cluster.leader()} took over from {leader}")
    _wait_for_workers(clients, gone_s)
    clients.finish()
    return clients.figures(fault_s)


def restart_in_turn(cluster: Cluster, clients: Clients) -> Figures:
    clients.start()
    leader = cluster.leader()
    fault_s = time.monotonic()
    for node in (*cluster.others(leader), leader):
        cluster.stop(node)
        gone_s = time.monotonic()
        _expect_port(cluster, node, "refused")
        cluster.rejoin(node)
        print(f"  {node} has restarted")
    time.sleep(max(0.0, gone_s + WATCH_S - time.monotonic()))
    _wait_for_workers(clients, gone_s)
    clients.finish()
    return clients.figures(fault_s)


def send_past_dead_host(cluster: Cluster, clients: Clients) -> Figures:
    follower = cluster.others(cluster.leader())[0]
    with _switched_off(cluster, follower):
        cluster.wait_until_missed(follower)
        clients.send_once(follower)
    # No worker runs, so only the sender's figures have a meaning.
    kept = ("pause_s", "sends", "failed")
    return {system: {name: each[name] for name in kept} for system, each in clients.figures(0.0).items()}


@contextmanager
def _killed(cluster: Cluster, node: str) -> Iterator[None]:
    cluster.kill(node)
    _expect_port(cluster, node, "refused")
    yield
    cluster.rejoin(node)


@contextmanager
def _switched_off(cluster: Cluster, node: str) -> Iterator[None]:
    with cluster.network.vanished([node]):
        cluster.kill(node)
        _expect_port(cluster, node, "silent")
        yield
    cluster.rejoin(node)


def _expect_port(cluster: Cluster, node: str, state: str) -> None:
    wait_until(
        lambda: cluster.dial(node) == state,
        CLOSE_SECONDS_MAX,
        what=lambda: f"the fault missed {node}: its port is {cluster.dial(node)}, and not {state}",
        every=0.1,
    )


def _wait_for_workers(clients: Clients, since_s: float) -> None:
    """Until a worker is back, the broker may yet give its long task to another."""
    if not clients.wait_for_all("started", since_s):
        print("  a worker has run no new task since the fault")


FAULTS: dict[str, Callable[[Cluster, Clients], Figures]] = {
    "kill": partial(lose_leader, is_silent=False),
    "vanish": partial(lose_leader, is_silent=True),
    "restart": restart_in_turn,
    "first-send": send_past_dead_host,
}
FLEET = "fleet"
EVENTS = (*FAULTS, FLEET)
