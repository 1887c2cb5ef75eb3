"""Any node takes any client: the backend of the doors whose clients do not follow the leader by themselves.

A request is answered here when it can be, and otherwise sent to the leader over a link of the node's own; the caller
was recognised, permitted and limited at this node's door. Ids are made before, so nothing is ever submitted twice.

    unavailable  did not happen: tried again, for as long as an election or two may take
    unknown      tried again where that changes nothing more (`REPEATABLE`), told honestly elsewhere;
                 a write stays unknown until a try succeeds

Workers that are connected here have a link each, so that their session, its deliveries and its disconnect are their
own (`sessions`). Who waits for tasks to end shares one, and is followed to the next leader (`watches`).
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Sequence
from functools import partial

from tq.broker.backend import Answer, Backend, Capabilities, Peer
from tq.broker.routing.cluster_view import ClusterView
from tq.broker.routing.leader_check import NODE_LOCAL, read_consistency
from tq.broker.routing.peer_client import PeerClients
from tq.broker.routing.sessions import ForwardedSessions, needs_session
from tq.broker.routing.watches import ForwardedWatches
from tq.errors import BrokerUnavailable, NotLeader, OutcomeUnknown, TooManyConnections, TqError
from tq.messages import (
    LOCAL,
    GetTask,
    Register,
    Reply,
    Request,
    Watch,
)
from tq.protocol.operations import Idempotency, Route, requests_where
from tq.task import TaskSpec

IDEMPOTENT_WRITES = requests_where(
    lambda op: op.idempotency is Idempotency.SAFE_WRITE and op.route is not Route.SESSION
)
REPEATABLE = IDEMPOTENT_WRITES | requests_where(lambda op: op.idempotency is Idempotency.READ) | {Register}
"""What may be sent again when nobody knows whether it happened: reads, and what has the same effect twice."""
RETRY_SECONDS = 0.05
"""How often what waits for a leader is tried again."""
OLD_LEADER_GRACE_SECONDS = 1.0
"""How long a leader that was deposed has to answer what it was asked before."""
WAITING_MAX = 10_000
"""Requests that wait for a leader; more are refused at once."""


class ForwardedRequest:
    """One request on its way to the leader. deadline: on the loop's clock; later it is not tried again.

    doubt: the answer to an earlier try of a write, which may have happened.
    """

    __slots__ = ("answer", "deadline", "doubt", "peer", "request")

    def __init__(self, peer: Peer, request: Request, answer: Answer, deadline: float) -> None:
        self.peer = peer
        self.request = request
        self.answer = answer
        self.deadline = deadline
        self.doubt: OutcomeUnknown | None = None

    def fail(self, error: TqError) -> None:
        """That the last try did not happen says nothing of those before; but it says what is wrong now."""
        if self.doubt is not None and not isinstance(error, OutcomeUnknown):
            error = OutcomeUnknown(f"{self.doubt.text}; tried again: {error.text}")
        self.answer(error)


class ForwardingBackend:
    """Serves `Backend` in front of the node's own."""

    def __init__(
        self,
        own: Backend,
        seat: ClusterView,
        links: PeerClients,
        loop: AbstractEventLoop,
        *,
        timeout_s: float,
    ) -> None:
        """own: the node's backend, which says NotLeader where it must. patience_s: how long a request may wait for a
        leader."""
        self._own = own
        self._seat = seat
        self._links = links
        self._loop = loop
        self._patience_s = timeout_s
        self._waiting: list[ForwardedRequest] = []
        self._timer: TimerHandle | None = None
        self._leader = ""
        self._dropping: TimerHandle | None = None
        self._is_stopped = False
        self._sessions = ForwardedSessions(own, seat, links)
        self._watches = ForwardedWatches(send=self._watch)
        links.on_push = self._watches.pushed
        links.on_ended = lambda _: self._watches.resubscribe()

    # ------------------------------------------------------------ the port

    @property
    def capabilities(self) -> Capabilities:
        return self._own.capabilities

    @property
    def depth(self) -> int:
        return self._own.depth

    def new_among(self, tasks: Sequence[TaskSpec]) -> int:
        return self._own.new_among(tasks)

    async def start(self) -> None:
        await self._own.start()

    def handle(self, peer: Peer, request: Request, answer: Answer) -> None:
        verb = type(request)
        if verb in NODE_LOCAL or read_consistency(request) == LOCAL:
            self._own.handle(peer, request, answer)
        elif isinstance(request, Watch):
            self._watches.watch(peer, request, answer)
        else:
            wait_s = request.wait_ms / 1000 if isinstance(request, GetTask) else 0.0
            deadline = self._loop.time() + self._patience_s + wait_s
            self._try(ForwardedRequest(peer, request, answer, deadline))

    def disconnected(self, peer: Peer) -> None:
        self._watches.forget(peer)
        self._sessions.disconnected(peer)
        self._own.disconnected(peer)

    async def stop(self) -> None:
        """Calling it twice is allowed."""
        self._is_stopped = True
        self._watches.stop()
        for timer in (self._timer, self._dropping):
            if timer is not None:
                timer.cancel()
        self._links.close()
        self._sessions.close()
        waiting, self._waiting = self._waiting, []
        for errand in waiting:
            errand.fail(BrokerUnavailable("the broker is stopping; ask another node"))
        await self._own.stop()

    def leader_changed(self, leader: str) -> None:
        """Somebody leads, or nobody is known to (empty)."""
        is_new, self._leader = leader != self._leader, leader
        if leader and is_new and not self._is_stopped:
            self._watches.resubscribe()
            # The one before says by itself what became of its requests, unless it hangs or is cut off.
            if self._dropping is not None:
                self._dropping.cancel()
            self._dropping = self._loop.call_later(OLD_LEADER_GRACE_SECONDS, self._drop, leader)

    def _drop(self, but: str) -> None:
        self._links.drop(but)
        self._sessions.drop(but)

    # ------------------------------------------------------------ on the way

    def _try(self, errand: ForwardedRequest) -> None:
        leader = self._seat.leader
        answered: Answer = partial(self._answered, errand)
        if needs_session(errand.request):
            self._sessions.send(errand.peer, errand.request, answered)
        elif self._seat.is_leader:
            self._own.handle(errand.peer, errand.request, answered)
        elif leader and leader != self._seat.node_id:
            self._links.request(leader, errand.request, answered)
        else:
            answered(self._seat.not_leader())

    def _answered(self, errand: ForwardedRequest, reply: Reply | TqError) -> None:
        if not isinstance(reply, TqError):
            errand.answer(reply)
        elif self._may_go_again(errand, reply):
            if isinstance(reply, OutcomeUnknown) and type(errand.request) in IDEMPOTENT_WRITES:
                errand.doubt = reply
            self._waiting.append(errand)
            if self._timer is None:
                self._timer = self._loop.call_later(RETRY_SECONDS, self._try_all)
        elif isinstance(reply, NotLeader):
            # Its client has nowhere else to go: this node would have gone there.
            errand.fail(BrokerUnavailable(reply.text, retry_after_ms=reply.retry_after_ms))
        else:
            errand.fail(reply)

    def _may_go_again(self, errand: ForwardedRequest, error: TqError) -> bool:
        if self._is_stopped or len(self._waiting) >= WAITING_MAX or self._loop.time() >= errand.deadline:
            return False
        if isinstance(error, OutcomeUnknown):
            return type(errand.request) in REPEATABLE
        return isinstance(error, BrokerUnavailable) and not isinstance(error, TooManyConnections)

    def _try_all(self) -> None:
        self._timer = None
        waiting, self._waiting = self._waiting, []
        is_led = self._seat.is_leader or self._seat.leader not in ("", self._seat.node_id)
        # Said once for all: to find out for each of thousands would hold up the very election they wait for.
        refusal = None if is_led else self._seat.not_leader()
        for errand in waiting:
            if refusal is None or needs_session(errand.request):
                self._try(errand)
            else:
                self._answered(errand, refusal)

    def _watch(self, peer: Peer, request: Watch, answer: Answer) -> None:
        self._try(ForwardedRequest(peer, request, answer, self._loop.time() + self._patience_s))
