"""One namespace's lasting connections and long polls on this node, and its limit on them."""

from collections.abc import Callable

from tq.broker.backend import Peer
from tq.errors import TooManyConnections, TqError

RETRY_AFTER_MS = 5_000


class NamespaceConnections:
    def __init__(
        self,
        namespace: str,
        limit: Callable[[], int] = lambda: 0,
        has_neighbours: Callable[[], bool] = lambda: False,
    ) -> None:
        """Start without connections.

        limit: returns the current `max_connections`, or 0 for none. Lowering it closes no connection.
        has_neighbours: returns whether the cluster has other namespaces.
        """
        self.has_neighbours = has_neighbours
        self._namespace = namespace
        self._limit = limit
        self._peers: dict[Peer, None] = {}

    @property
    def count(self) -> int:
        return len(self._peers)

    def add(self, peer: Peer) -> TooManyConnections | None:
        if 0 < (limit := self._limit()) <= len(self._peers) and peer not in self._peers:
            return TooManyConnections(
                f"the namespace {self._namespace!r} has reached its limit of {limit:,} connections on this"
                f" node; close some or run `tq-admin namespaces set {self._namespace} --max-connections N`",
                retry_after_ms=RETRY_AFTER_MS,
            )
        self._peers[peer] = None
        return None

    def remove(self, peer: Peer) -> None:
        self._peers.pop(peer, None)

    def dismiss_all(self, error: TqError) -> None:
        peers, self._peers = self._peers, {}
        for peer in peers:
            peer.dismiss(error)
