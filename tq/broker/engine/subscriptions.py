"""Which connections follow which names: watched keys or subscribed topics."""

from collections.abc import Collection, Iterable

from tq.broker.backend import Peer
from tq.errors import BadRequest, RateLimited, TqError

RETRY_MS = 1_000


class Subscriptions:
    def __init__(self, noun: str, *, peer_max: int, total_max: int) -> None:
        """Start without subscriptions.

        noun: what the names are, for errors.
        peer_max, total_max: the limits, which count (connection, name) pairs.
        """
        self._noun = noun
        self._peer_max = peer_max
        self._total_max = total_max
        self._peers: dict[str, dict[Peer, None]] = {}
        self._names: dict[Peer, set[str]] = {}
        self.count = 0

    def add(self, peer: Peer, names: Iterable[str]) -> TqError | None:
        """Add all names or, if that would exceed a limit, none. Idempotent."""
        held = self._names.get(peer, set())
        new = [name for name in dict.fromkeys(names) if name not in held]
        if len(held) + len(new) > self._peer_max:
            return BadRequest(f"a connection may have {self._peer_max:,} {self._noun}; remove some first")
        if self.count + len(new) > self._total_max:
            text = f"the broker has reached its limit of {self._total_max:,} {self._noun}; remove some first"
            return RateLimited(text, retry_after_ms=RETRY_MS)
        for name in new:
            self._peers.setdefault(name, {})[peer] = None
            self._names.setdefault(peer, held).add(name)
        self.count += len(new)
        return None

    def remove(self, peer: Peer, names: Iterable[str] | None = None) -> None:
        """Remove some of the peer's names, or all of them. Idempotent."""
        held = self._names.get(peer, set())
        for name in held.intersection(held if names is None else names):
            held.remove(name)
            self.count -= 1
            del self._peers[name][peer]
            if not self._peers[name]:
                del self._peers[name]
        if not held:
            self._names.pop(peer, None)

    def peers_of(self, name: str) -> Collection[Peer]:
        return self._peers.get(name, ())

    def peers(self) -> list[Peer]:
        return list(self._names)
