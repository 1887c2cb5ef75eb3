"""Forwards requests to the leader, for APIs whose clients do not follow redirects.

This node has already authenticated, authorised and rate-limited the caller, and assigned task ids, so a
retried submit creates no duplicates.

- An *unavailable* error is retried for long enough to cover an election or two.
- An *unknown* outcome is retried only for REPEATABLE requests. A write stays unknown until a retry succeeds.
- Once a silent leader has been replaced, its REPEATABLE and unsent requests go to the new one at once.

Each worker gets its own connection to the leader (`sessions`). Watchers share one (`watches`).
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from tq.broker.backend import Backend, Capabilities, Peer, ReplyCallback
from tq.broker.routing.cluster_view import ClusterView
from tq.broker.routing.leader_check import NODE_LOCAL, read_consistency
from tq.broker.routing.peer_client import PeerClients
from tq.broker.routing.sessions import ForwardedSessions, needs_session
from tq.broker.routing.watches import ForwardedWatches
from tq.errors import BrokerUnavailable, NotLeader, OutcomeUnknown, TooManyConnections, TqError
from tq.messages import (
    LOCAL,
    Register,
    Reply,
    Request,
    Watch,
)
from tq.model.task import TaskSpec
from tq.protocol.operations import Idempotency, Route, requests_where, wait_ms_of

IDEMPOTENT_WRITES = requests_where(
    lambda op: op.idempotency is Idempotency.SAFE_WRITE and op.route is not Route.SESSION
)
REPEATABLE = IDEMPOTENT_WRITES | requests_where(lambda op: op.idempotency is Idempotency.READ) | {Register}
"""Requests that are safe to resend after an unknown outcome."""
RETRY_SECONDS = 0.05
OLD_LEADER_GRACE_SECONDS = 1.0
"""How long a former leader has to reply to requests already sent to it."""
WAITING_MAX = 10_000
"""Requests that wait for a leader; more are refused at once."""


@dataclass(slots=True, eq=False)
class ForwardedRequest:
    """A request being forwarded.

    deadline: the loop time after which it is not retried.
    doubt: the error from an earlier attempt of a write that may have been applied.
    """

    peer: Peer
    request: Request
    on_reply: ReplyCallback
    deadline: float
    doubt: OutcomeUnknown | None = None

    def fail(self, error: TqError) -> None:
        """Reply with the latest error, as an unknown outcome if an earlier attempt may have been applied."""
        if self.doubt is not None and not isinstance(error, OutcomeUnknown):
            error = OutcomeUnknown(f"{self.doubt.text}; tried again: {error.text}")
        self.on_reply(error)


class ForwardingBackend:
    """A `Backend` that wraps the node's own."""

    def __init__(
        self,
        own: Backend,
        cluster: ClusterView,
        clients: PeerClients,
        loop: AbstractEventLoop,
        *,
        timeout_s: float,
    ) -> None:
        """Prepare to forward.

        own: the local backend, which may reply NotLeader. timeout_s: how long to wait for a leader.
        """
        self._own = own
        self._cluster = cluster
        self._clients = clients
        self._loop = loop
        self._timeout_s = timeout_s
        self._waiting: list[ForwardedRequest] = []
        self._timer: TimerHandle | None = None
        self._leader = ""
        self._latest_leader = cluster.leader
        """The last known leader. Unlike `_leader`, it is kept during an election."""
        self._dropping: TimerHandle | None = None
        self._is_stopped = False
        self._sessions = ForwardedSessions(own, cluster, clients)
        self._watches = ForwardedWatches(send=self._watch)
        clients.on_push = lambda _, push: self._watches.push(push)
        clients.on_ended = lambda _: self._watches.resubscribe()

    # ------------------------------------------------------------ Backend

    @property
    def capabilities(self) -> Capabilities:
        return self._own.capabilities

    @property
    def depth(self) -> int:
        return self._own.depth

    def count_new(self, tasks: Sequence[TaskSpec]) -> int:
        return self._own.count_new(tasks)

    async def start(self) -> None:
        await self._own.start()

    def handle(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        request_type = type(request)
        if request_type in NODE_LOCAL or read_consistency(request) == LOCAL:
            self._own.handle(peer, request, on_reply)
        elif isinstance(request, Watch):
            self._watches.watch(peer, request, on_reply)
        else:
            deadline = self._loop.time() + self._timeout_s + wait_ms_of(request) / 1000
            self._try(ForwardedRequest(peer, request, on_reply, deadline))

    def disconnected(self, peer: Peer) -> None:
        self._watches.forget(peer)
        self._sessions.disconnected(peer)
        self._own.disconnected(peer)

    async def stop(self) -> None:
        """Stop forwarding. Idempotent."""
        self._is_stopped = True
        self._watches.stop()
        for timer in (self._timer, self._dropping):
            if timer is not None:
                timer.cancel()
        self._clients.close()
        self._sessions.close()
        waiting, self._waiting = self._waiting, []
        for forwarded in waiting:
            forwarded.fail(BrokerUnavailable("the broker is stopping; try another node"))
        await self._own.stop()

    def leader_changed(self, leader: str) -> None:
        """Follow a new leader. leader: its node id, or empty if unknown."""
        is_new = leader != self._leader
        self._leader = leader
        if leader and is_new and not self._is_stopped:
            self._watches.resubscribe()
            # The old leader normally replies to its requests itself, unless it is hung or partitioned.
            if self._dropping is not None:
                self._dropping.cancel()
            self._dropping = self._loop.call_later(OLD_LEADER_GRACE_SECONDS, self._drop, leader)
            # Deferred, because this is called in the middle of a Raft step.
            self._loop.call_soon(self._follow, self._latest_leader, leader)
            self._latest_leader = leader

    def _follow(self, former: str, leader: str) -> None:
        """After a change of leader, send the new one the requests that need not wait for the former one."""
        if former not in ("", leader) and self._cluster.is_silent(former):
            self._clients.abandon(former, REPEATABLE)
            self._sessions.drop(but=leader)
        if self._timer is not None:
            self._timer.cancel()
            self._try_all()

    def _drop(self, but: str) -> None:
        self._clients.drop(but)
        self._sessions.drop(but)

    # ------------------------------------------------------------ forwarding

    def _try(self, forwarded: ForwardedRequest) -> None:
        leader = self._cluster.leader
        on_applied: ReplyCallback = partial(self._answered, forwarded)
        if needs_session(forwarded.request):
            self._sessions.send(forwarded.peer, forwarded.request, on_applied)
        elif self._cluster.is_leader:
            self._own.handle(forwarded.peer, forwarded.request, on_applied)
        elif leader and leader != self._cluster.node_id:
            self._clients.request(leader, forwarded.request, on_applied)
        else:
            on_applied(self._cluster.not_leader())

    def _answered(self, forwarded: ForwardedRequest, reply: Reply | TqError) -> None:
        if not isinstance(reply, TqError):
            forwarded.on_reply(reply)
        elif self._may_retry(forwarded, reply):
            if isinstance(reply, OutcomeUnknown) and type(forwarded.request) in IDEMPOTENT_WRITES:
                forwarded.doubt = reply
            self._waiting.append(forwarded)
            if self._timer is None:
                self._timer = self._loop.call_later(RETRY_SECONDS, self._try_all)
        elif isinstance(reply, NotLeader):
            # The client cannot use a redirect.
            forwarded.fail(BrokerUnavailable(reply.text, retry_after_ms=reply.retry_after_ms))
        else:
            forwarded.fail(reply)

    def _may_retry(self, forwarded: ForwardedRequest, error: TqError) -> bool:
        if self._is_stopped or len(self._waiting) >= WAITING_MAX or self._loop.time() >= forwarded.deadline:
            return False
        if isinstance(error, OutcomeUnknown):
            return type(forwarded.request) in REPEATABLE
        return isinstance(error, BrokerUnavailable) and not isinstance(error, TooManyConnections)

    def _try_all(self) -> None:
        self._timer = None
        waiting, self._waiting = self._waiting, []
        is_led = self._cluster.is_leader or self._cluster.leader not in ("", self._cluster.node_id)
        # Built once: diagnosing this for thousands of requests would delay the election.
        refusal = None if is_led else self._cluster.not_leader()
        for forwarded in waiting:
            if refusal is None or needs_session(forwarded.request):
                self._try(forwarded)
            else:
                self._answered(forwarded, refusal)

    def _watch(self, peer: Peer, request: Watch, on_reply: ReplyCallback) -> None:
        self._try(ForwardedRequest(peer, request, on_reply, self._loop.time() + self._timeout_s))
