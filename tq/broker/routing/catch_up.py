"""Finds out when a node has caught up after its start. Until then it is not ready.

A follower cannot tell from Raft alone, because heartbeats carry no commit index beyond its own log.
"""

import asyncio
from contextlib import suppress

from tq.broker.routing.cluster_view import ClusterView
from tq.broker.routing.peer_client import PeerClients
from tq.errors import TqError
from tq.messages import Cluster, GetCluster

POLL_SECONDS = 0.02
ROUND_SECONDS = 2.0
"""How soon after asking for the end of the leader's log a node must reach it, to count as caught up."""


async def wait_until_caught_up(cluster: ClusterView, clients: PeerClients) -> None:
    while not cluster.is_leader:
        with suppress(TqError, TimeoutError):
            async with asyncio.timeout(ROUND_SECONDS):
                if await _reach_leader(cluster, clients):
                    return
        await asyncio.sleep(POLL_SECONDS)


async def _reach_leader(cluster: ClusterView, clients: PeerClients) -> bool:
    """Wait until the leader's present log is applied here. False if there is no leader, or it changes."""
    leader = cluster.leader
    if leader in ("", cluster.node_id):
        return False
    reply = await clients.call(leader, GetCluster(own=True), ROUND_SECONDS)
    assert isinstance(reply, Cluster)
    target = next((each.last_index for each in reply.members if each.is_self), None)
    while target is not None and cluster.leader == leader:
        # A node that resyncs on a new disk cannot replace a stopped voter yet.
        if any(
            each.is_self and each.applied_index >= target and not each.is_joining
            for each in cluster.view().members
        ):
            return True
        await asyncio.sleep(POLL_SECONDS)
    return False
