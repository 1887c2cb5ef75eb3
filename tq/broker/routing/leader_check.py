"""Redirects requests to the leader and enforces read consistency.

A `local` read uses this node's possibly stale state. A `leader` read requires that this node believes it is
the leader. A `linearizable` read first confirms that with a quorum (ReadIndex), without a log entry.
"""

import asyncio
from asyncio import Task
from collections.abc import Sequence

from tq.broker.backend import Backend, Capabilities, Peer, ReplyCallback
from tq.broker.routing.cluster_admin import ClusterAdmin
from tq.broker.routing.cluster_view import ClusterView
from tq.errors import BrokerUnavailable, TqError
from tq.messages import (
    LEADER,
    LINEARIZABLE,
    LOCAL,
    AddNode,
    GetCluster,
    ListNamespaces,
    RemoveNode,
    Request,
    TransferLeadership,
)
from tq.model.task import TaskSpec
from tq.protocol.operations import Route, requests_where

NODE_LOCAL = requests_where(lambda op: op.route is Route.LOCAL)
"""Requests that any node handles itself."""
_WITH_CONSISTENCY = requests_where(lambda op: op.route is Route.BY_CONSISTENCY)
_SPECIALLY_ROUTED = requests_where(lambda op: op.route not in (Route.LEADER, Route.SESSION)) | {
    ListNamespaces
}
CONFIRMING_MAX = 1_000
"""Linearizable reads that wait for their confirmation."""


def read_consistency(request: Request) -> int:
    """Return LOCAL, LEADER or LINEARIZABLE. Requests without the option need the leader."""
    if type(request) is ListNamespaces:
        return LINEARIZABLE  # it decides that a name is not found, which callers take as final
    return getattr(request, "consistency", LEADER) if type(request) in _WITH_CONSISTENCY else LEADER


class LeaderCheck:
    """A `Backend` that wraps the native one."""

    def __init__(self, native: Backend, cluster: ClusterView, admin: ClusterAdmin) -> None:
        self._native = native
        self._cluster = cluster
        self._admin = admin
        # The loop holds only weak references to tasks.
        self._confirming: set[Task[None]] = set()

    @property
    def capabilities(self) -> Capabilities:
        return self._native.capabilities

    @property
    def depth(self) -> int:
        return self._native.depth

    def count_new(self, tasks: Sequence[TaskSpec]) -> int:
        return self._native.count_new(tasks)

    async def start(self) -> None:
        await self._native.start()

    def handle(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        if type(request) in _SPECIALLY_ROUTED:
            self._route(peer, request, on_reply)
        elif self._cluster.is_leader:
            self._native.handle(peer, request, on_reply)
        else:
            on_reply(self._cluster.not_leader())

    def disconnected(self, peer: Peer) -> None:
        self._native.disconnected(peer)

    async def stop(self) -> None:
        await self._native.stop()
        self._admin.stop()
        for task in self._confirming:
            task.cancel()
        await asyncio.gather(*self._confirming, return_exceptions=True)

    def _route(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        """Route the less common requests that need more than a leader check."""
        level = read_consistency(request)
        if isinstance(request, GetCluster):
            self._admin.show(request, on_reply)
        elif isinstance(request, AddNode | RemoveNode | TransferLeadership):
            self._admin.change(request, on_reply)
        elif type(request) in NODE_LOCAL or level == LOCAL:
            self._native.handle(peer, request, on_reply)
        elif not self._cluster.is_leader:
            on_reply(self._cluster.not_leader())
        elif level == LINEARIZABLE:
            self._confirm(peer, request, on_reply)
        else:
            self._native.handle(peer, request, on_reply)

    def _confirm(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        if len(self._confirming) >= CONFIRMING_MAX:
            on_reply(
                BrokerUnavailable("too many linearizable reads wait to be confirmed", retry_after_ms=100)
            )
            return
        task = asyncio.get_running_loop().create_task(self._read(peer, request, on_reply))
        self._confirming.add(task)
        task.add_done_callback(self._confirming.discard)

    async def _read(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        try:
            await self._cluster.read_index()
        except TqError as error:
            on_reply(error)
        except asyncio.CancelledError:
            on_reply(BrokerUnavailable("the broker is stopping; try another node"))
            raise
        else:
            self._native.handle(peer, request, on_reply)
