"""Handles cluster status and membership requests. They are rare enough to use asyncio tasks."""

import asyncio
from asyncio import Task
from collections.abc import Callable, Coroutine
from functools import partial

from tq.broker.backend import ReplyCallback
from tq.broker.routing.cluster_view import ClusterView
from tq.broker.routing.peer_client import PeerClients
from tq.errors import BrokerUnavailable, TqError
from tq.messages import AddNode, Cluster, GetCluster, Member, RemoveNode, Reply, TransferLeadership

STATUS_TIMEOUT_SECONDS = 1.0
"""How long to wait for each peer's status."""
LEADER_POLL_SECONDS = 0.05
LEADER_POLLS_MAX = 20
UNREACHABLE = "unreachable"
TASKS_MAX = 100
"""The most requests that are handled at once."""


class ClusterAdmin:
    def __init__(self, cluster: ClusterView, clients: PeerClients) -> None:
        self._cluster = cluster
        self._clients = clients
        self._tasks: set[Task[None]] = set()

    def show(self, request: GetCluster, on_reply: ReplyCallback) -> None:
        if request.own:
            on_reply(self._cluster.view())
        else:
            self._begin(self._gather, on_reply)

    def change(self, request: AddNode | RemoveNode | TransferLeadership, on_reply: ReplyCallback) -> None:
        if not self._cluster.is_leader:
            on_reply(self._cluster.not_leader())
        elif isinstance(request, AddNode):
            self._begin(partial(self._add, request), on_reply)
        elif isinstance(request, RemoveNode):
            self._begin(partial(self._remove, request), on_reply)
        else:
            self._begin(partial(self._transfer, request), on_reply)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _add(self, request: AddNode) -> Cluster:
        await self._cluster.add_node(request.node_id, request.address, votes=request.votes)
        return await self._gather()

    async def _remove(self, request: RemoveNode) -> Cluster:
        await self._cluster.remove_node(request.node_id)
        return await self._gather()

    async def _transfer(self, request: TransferLeadership) -> Cluster:
        await self._cluster.transfer(request.node_id)
        # This node has stepped down and may not know the new leader yet; its peers may.
        for _ in range(LEADER_POLLS_MAX):
            cluster = await self._gather()
            # A peer that has not heard of the election still names this node.
            is_outdated = cluster.leader == self._cluster.node_id and not self._cluster.is_leader
            if cluster.leader and not is_outdated:
                break
            await asyncio.sleep(LEADER_POLL_SECONDS)
        return cluster

    def _begin(self, work: Callable[[], Coroutine[None, None, Cluster]], on_reply: ReplyCallback) -> None:
        if len(self._tasks) >= TASKS_MAX:
            on_reply(BrokerUnavailable("too many concurrent cluster requests", retry_after_ms=100))
            return
        task = asyncio.get_running_loop().create_task(_reply_with(work(), on_reply))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _gather(self) -> Cluster:
        """Merge each node's own status with the local view."""
        peers = self._cluster.peers
        asked = [self._clients.call(peer, GetCluster(own=True), STATUS_TIMEOUT_SECONDS) for peer in peers]
        replies = await asyncio.gather(*asked, return_exceptions=True)
        reported = dict(zip(peers, map(_cluster_in, replies), strict=True))
        here = self._cluster.view()
        leader = here.leader
        if not leader:
            leader = next((cluster.leader for cluster in reported.values() if cluster and cluster.leader), "")
        # Prefer the leader's membership, since a resyncing node sees old configurations.
        seen = next((cluster for cluster in reported.values() if cluster and _leads(cluster)), here)
        reported |= {member.node_id: here for member in here.members if member.is_self}
        members = [
            _merged(member, reported[member.node_id]) if member.node_id in reported else member
            for member in seen.members
        ]
        own = {member.node_id for member in here.members if member.is_self}
        members = [member._replace(is_self=member.node_id in own) for member in members]
        last = max((member.last_index for member in members), default=0)
        # Only the leader tracks progress, so its figure is used for unreachable nodes.
        lags = {member.node_id: member.lag for member in (seen if _leads(seen) else here).members}
        return Cluster(tuple(_with_lag(member, lags, last) for member in members), leader)


def _cluster_in(reply: Reply | BaseException) -> Cluster | None:
    return reply if isinstance(reply, Cluster) else None


def _leads(cluster: Cluster) -> bool:
    return any(member.is_self and member.role == "leader" for member in cluster.members)


def _merged(known: Member, reported: Cluster | None) -> Member:
    if reported is None:
        return known._replace(role=UNREACHABLE)
    own = next((member for member in reported.members if member.is_self), None)
    if own is None:
        # The node's own configuration does not include it yet.
        return known
    # A resyncing node may not know that it is an observer.
    role = known.role if known.role == "observer" else own.role
    return own._replace(is_self=False, role=role, address=known.address, is_joining=known.is_joining)


def _with_lag(member: Member, lags: dict[str, int], last: int) -> Member:
    if member.role == UNREACHABLE:
        return member._replace(lag=max(lags.get(member.node_id, 0), last - member.last_index))
    return member._replace(lag=max(0, last - member.last_index))


async def _reply_with(work: Coroutine[None, None, Cluster], on_reply: ReplyCallback) -> None:
    try:
        on_reply(await work)
    except TqError as error:
        on_reply(error)
    except asyncio.CancelledError:
        on_reply(BrokerUnavailable("the broker is stopping; try another node"))
        raise
