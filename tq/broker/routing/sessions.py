"""Forwards the sessions of workers that are connected to a follower.

Each worker has its own connection to the leader, which therefore sees its disconnect. After a leader change
the worker is dismissed, and registers again with its leases within the grace period.
"""

from tq.broker.backend import Backend, Peer, ReplyCallback
from tq.broker.routing.cluster_view import ClusterView
from tq.broker.routing.peer_client import PeerClient, PeerClients
from tq.errors import NotLeader
from tq.messages import Register, Request, Settle
from tq.protocol.operations import Route, requests_where

_SESSION_REQUESTS = requests_where(lambda op: op.route is Route.SESSION)


def needs_session(request: Request) -> bool:
    """Whether the request acts on its connection's worker session."""
    return type(request) in _SESSION_REQUESTS and not (isinstance(request, Settle) and request.is_by_id)


class ForwardedSessions:
    def __init__(self, own: Backend, cluster: ClusterView, clients: PeerClients) -> None:
        self._own = own
        self._cluster = cluster
        self._clients = clients
        self._client_of: dict[Peer, PeerClient] = {}

    def send(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        """Send to the node that has the peer's session. A registration goes to the current leader."""
        if isinstance(request, Register) and peer not in self._client_of:
            self._connect_to_leader(peer)
        client = self._client_of.get(peer)
        if client is not None:
            client.request(request, on_reply)
        elif self._cluster.is_leader or not isinstance(request, Register):
            # Either the session is local, or there is none and the local backend rejects the request.
            self._own.handle(peer, request, on_reply)
        else:
            on_reply(self._cluster.not_leader())

    def disconnected(self, peer: Peer) -> None:
        client = self._client_of.pop(peer, None)
        if client is not None:
            client.close()

    def drop(self, but: str) -> None:
        """Dismiss the workers that are forwarded to any node except `but`."""
        for client in [client for client in self._client_of.values() if client.peer != but]:
            client.close()

    def close(self) -> None:
        self.drop(but="")

    def _connect_to_leader(self, peer: Peer) -> None:
        leader = self._cluster.leader
        if self._cluster.is_leader or not leader or leader == self._cluster.node_id:
            return
        self._client_of[peer] = self._clients.open(
            leader, on_push=peer.push, on_ended=lambda client: self._ended(peer, client)
        )

    def _ended(self, peer: Peer, client: PeerClient) -> None:
        if self._client_of.get(peer) is client:
            del self._client_of[peer]
            peer.dismiss(
                NotLeader("the leader changed or is unreachable; register again", retry_after_ms=100)
            )
