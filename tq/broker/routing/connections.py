"""One namespace's lasting connections on this node, and its limit on them."""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.backend import Peer
from tq.errors import TooManyConnections, TqError

RETRY_AFTER_MS = 5_000


class NamespaceConnections:
    def __init__(self, namespace: str, limit: Callable[[], int] = lambda: 0) -> None:
        """limit: returns the current `max_connections`, or 0 for none. Lowering it closes no connection."""
        self._namespace = namespace
        self._limit = limit
        self._peers: dict[Peer, None] = {}
        self._long_polls: dict[Peer, None] = {}

    @property
    def count(self) -> int:
        return len(self._peers)

    def add(self, peer: Peer) -> TooManyConnections | None:
        if 0 < (limit := self._limit()) <= len(self._peers):
            return TooManyConnections(
                f"the namespace {self._namespace!r} has reached its limit of {limit:,} connections on this"
                f" node; close some or run `tq-admin namespaces set {self._namespace} --max-connections N`",
                retry_after_ms=RETRY_AFTER_MS,
            )
        self._peers[peer] = None
        return None

    def add_long_poll(self, peer: Peer) -> None:
        """It is dismissed with the connections, but does not count as one."""
        self._long_polls[peer] = None

    def remove(self, peer: Peer) -> None:
        self._long_polls.pop(peer, None)
        self._peers.pop(peer, None)

    def dismiss_all(self, error: TqError) -> None:
        peers, self._peers, self._long_polls = self._peers | self._long_polls, {}, {}
        for peer in peers:
            peer.dismiss(error)
