"""Waits until a cluster can spare a node, for `cluster-status --wait`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from tq.admin.session import Options, connected
from tq.clock import sleep_interruptibly
from tq.errors import BrokerUnavailable
from tq.messages import Cluster, Member

if TYPE_CHECKING:
    from tq.client.sync.client import Client

POLL_SECONDS = 0.5
CALL_SECONDS = 5.0


def find_obstacles(cluster: Cluster, before: Cluster) -> list[str]:
    """Return the reasons not to stop a node now.

    Under load a follower always lags a little. It has caught up if it has applied what the leader had
    committed at the previous poll, `before`.
    """
    leader = _leader_of(cluster)
    committed = (_leader_of(before) or leader).commit_index if leader else 0
    found = [] if leader else ["there is no leader"]
    for member in cluster.members:
        if member.role == "unreachable":
            found.append(f"{member.node_id} is unreachable")
        elif member.role == "stalled":
            found.append(f"the disk of {member.node_id} is not responding")
        elif member.is_joining:
            found.append(f"{member.node_id} is resyncing and does not vote yet")
        elif leader and (member.role == "candidate" or member.term != leader.term):
            found.append(f"{member.node_id} does not follow {leader.node_id} yet")
        elif member.applied_index < committed:
            found.append(f"{member.node_id} is {committed - member.applied_index:,} entries behind")
    return found


def wait_until_settled(options: Options, timeout_s: float) -> tuple[Cluster, list[str]]:
    """Poll until two polls in a row find no obstacle, and return the last status and its obstacles.

    Raises BrokerUnavailable if no broker replies at the end of the timeout.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            with connected(options) as client:
                return _poll(client, deadline)
        except BrokerUnavailable:
            if time.monotonic() >= deadline:
                raise
            sleep_interruptibly(POLL_SECONDS)  # the node may be the one that is restarting


def _poll(client: Client, deadline: float) -> tuple[Cluster, list[str]]:
    before, was_clear = None, False
    while True:
        cluster = _ask_leader(client)
        obstacles = find_obstacles(cluster, before or cluster)
        if time.monotonic() >= deadline or (was_clear and not obstacles):
            return cluster, obstacles
        before, was_clear = cluster, not obstacles
        sleep_interruptibly(POLL_SECONDS)


def _ask_leader(client: Client) -> Cluster:
    """Get the cluster's status.

    Prefer the leader's view, because a follower may reach a node that the leader cannot.
    """
    cluster = client.cluster(call_timeout=CALL_SECONDS)
    leader = _leader_of(cluster)
    if leader is None or leader.is_self:
        return cluster
    client.stats(call_timeout=CALL_SECONDS)  # redirects the connection to the leader
    return client.cluster(call_timeout=CALL_SECONDS)


def _leader_of(cluster: Cluster) -> Member | None:
    leaders = (each for each in cluster.members if each.role in ("leader", "standalone"))
    return next((each for each in leaders if each.node_id == cluster.leader), None)
