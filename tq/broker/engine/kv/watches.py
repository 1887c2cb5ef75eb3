"""Pushes changes of the key-value store to the connections that watch them.

A change is pushed when it is applied or not at all, so it precedes any read reply that includes it. If the
value is large or the watcher is slow, the key is reported as stale instead and the watcher reads it again.
A slow watcher therefore costs at most its set of keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice

from tq.broker.backend import Peer, is_behind
from tq.broker.engine.subscriptions import Subscriptions
from tq.limits import KV_ITEMS_MAX
from tq.messages import KvChange, KvChanged

CONNECTION_KEYS_MAX = 100_000
BROKER_KEYS_MAX = 250_000
PUSHED_VALUE_BYTES_MAX = 64 * 1024
"""A larger value is read by its watchers, within the reply budget."""
ENTRY_BYTES_MAX = 16 * 1024 * 1024
"""Value bytes pushed for one entry, over all watchers."""


class KeyWatches:
    """`skipped` counts the changes that were replaced by a stale notice."""

    def __init__(self) -> None:
        self.keys = Subscriptions("watched keys", peer_max=CONNECTION_KEYS_MAX, total_max=BROKER_KEYS_MAX)
        self.skipped = 0
        self._stale: dict[Peer, dict[str, None]] = {}

    def remove(self, peer: Peer, keys: Iterable[str]) -> None:
        self.keys.remove(peer, keys)
        stale = self._stale.get(peer, {})
        for key in keys:
            stale.pop(key, None)

    def release(self, peer: Peer) -> None:
        self.keys.remove(peer)
        self._stale.pop(peer, None)

    def notify(self, changes: Sequence[KvChange]) -> None:
        """Push the changes of an applied entry."""
        due: dict[Peer, list[KvChange]] = {}
        bytes_left = ENTRY_BYTES_MAX
        for change in changes:
            size = len(change.value or b"")
            for peer in self.keys.peers_of(change.key):
                if size > min(PUSHED_VALUE_BYTES_MAX, bytes_left) or is_behind(peer):
                    self._stale.setdefault(peer, {})[change.key] = None
                    self.skipped += 1
                else:
                    due.setdefault(peer, []).append(change)
                    bytes_left -= size
        for peer, own in due.items():
            for start in range(0, len(own), KV_ITEMS_MAX):
                peer.push(KvChanged(tuple(own[start : start + KV_ITEMS_MAX])))
        self.report_stale()

    def report_stale(self) -> None:
        """Tell the watchers that have caught up which keys to read again."""
        for peer in [each for each in self._stale if not is_behind(each)]:
            keys = iter(self._stale.pop(peer))
            while chunk := tuple(islice(keys, KV_ITEMS_MAX)):
                peer.push(KvChanged((), chunk))
