"""A node's own backend in a cluster: what it may answer by itself, and whose word a read takes.

Everything but a look at this very node is the leader's: another node says who that is. A read that asks for `local`
is answered from what this node has applied, late or not; `leader`, by the node that believes to lead; `linearizable`,
by the leader once a majority has confirmed it after the read was asked, without an entry in the log (ReadIndex).
"""

from __future__ import annotations

import asyncio
from asyncio import Task
from collections.abc import Sequence

from tq.broker.backend import Answer, Backend, Capabilities, Peer
from tq.broker.routing.cluster_admin import ClusterAdmin
from tq.broker.routing.cluster_view import ClusterView
from tq.errors import BrokerUnavailable, TqError
from tq.messages import (
    LEADER,
    LINEARIZABLE,
    LOCAL,
    AddNode,
    GetCluster,
    RemoveNode,
    Request,
    TransferLeadership,
)
from tq.protocol.operations import Route, requests_where
from tq.task import TaskSpec

NODE_LOCAL = requests_where(lambda op: op.route is Route.LOCAL)
"""Answered by the node that is asked, whoever leads."""
_WITH_CONSISTENCY = requests_where(lambda op: op.route is Route.BY_CONSISTENCY)
_LOOKED_AT = requests_where(lambda op: op.route not in (Route.LEADER, Route.SESSION))
CONFIRMING_MAX = 1_000
"""Linearizable reads that wait for their confirmation."""


def read_consistency(request: Request) -> int:
    """LOCAL, LEADER or LINEARIZABLE; writes and what has no choice are the leader's."""
    return getattr(request, "consistency", LEADER) if type(request) in _WITH_CONSISTENCY else LEADER


class LeaderCheck:
    """Serves `Backend` in front of the native one."""

    def __init__(self, native: Backend, seat: ClusterView, desk: ClusterAdmin) -> None:
        self._native = native
        self._seat = seat
        self._desk = desk
        # The loop keeps no reference to a task, and these must not be collected under way.
        self._confirming: set[Task[None]] = set()

    @property
    def capabilities(self) -> Capabilities:
        return self._native.capabilities

    @property
    def depth(self) -> int:
        return self._native.depth

    def new_among(self, tasks: Sequence[TaskSpec]) -> int:
        return self._native.new_among(tasks)

    async def start(self) -> None:
        await self._native.start()

    def handle(self, peer: Peer, request: Request, answer: Answer) -> None:
        if type(request) in _LOOKED_AT:
            self._look_at(peer, request, answer)
        elif self._seat.is_leader:
            self._native.handle(peer, request, answer)
        else:
            answer(self._seat.not_leader())

    def disconnected(self, peer: Peer) -> None:
        self._native.disconnected(peer)

    async def stop(self) -> None:
        await self._native.stop()
        self._desk.stop()
        for task in self._confirming:
            task.cancel()
        await asyncio.gather(*self._confirming, return_exceptions=True)

    def _look_at(self, peer: Peer, request: Request, answer: Answer) -> None:
        """What is rarer than tasks and their ends, and not simply the leader's."""
        level = read_consistency(request)
        if isinstance(request, GetCluster):
            self._desk.show(request, answer)
        elif isinstance(request, AddNode | RemoveNode | TransferLeadership):
            self._desk.change(request, answer)
        elif type(request) in NODE_LOCAL or level == LOCAL:
            self._native.handle(peer, request, answer)
        elif not self._seat.is_leader:
            answer(self._seat.not_leader())
        elif level == LINEARIZABLE:
            self._confirm(peer, request, answer)
        else:
            self._native.handle(peer, request, answer)

    def _confirm(self, peer: Peer, request: Request, answer: Answer) -> None:
        if len(self._confirming) >= CONFIRMING_MAX:
            answer(BrokerUnavailable("too many linearizable reads wait to be confirmed", retry_after_ms=100))
            return
        task = asyncio.get_running_loop().create_task(self._read(peer, request, answer))
        self._confirming.add(task)
        task.add_done_callback(self._confirming.discard)

    async def _read(self, peer: Peer, request: Request, answer: Answer) -> None:
        try:
            await self._seat.read_index()
        except TqError as error:
            answer(error)
        except asyncio.CancelledError:
            answer(BrokerUnavailable("the broker is stopping; ask another node"))
            raise
        else:
            self._native.handle(peer, request, answer)
