"""Pushes changes of the key-value store to the connections that watch them.

A change is pushed when it is applied or not at all, so it precedes any read reply that includes it. If the
value is large, the watcher is slow, or the output budget or the entry's slice of work is used up, the key is
reported as stale instead and the watcher reads it again. A slow watcher therefore costs at most its set of
keys.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Iterable, Sequence
from itertools import batched, islice

from tq.broker.backend import Peer, is_behind
from tq.broker.engine.subscriptions import Subscriptions
from tq.broker.output.budget import take_room
from tq.broker.output.message_size import message_bytes
from tq.messages import KvChange, KvChanged
from tq.model.limits import KV_ITEMS_MAX

CONNECTION_KEYS_MAX = 100_000
BROKER_KEYS_MAX = 250_000
PUSHED_VALUE_BYTES_MAX = 64 * 1024
"""The largest value that is pushed. Watchers read a larger one, within the reply budget."""
SLICE_NOTICES = 10_000
"""The most notifications, each of one watcher about one change, that are handled without a pause."""
POLL_SECONDS = 0.01


class KeyWatches:
    """Pushes the changes of keys to the connections that watch them.

    `skipped` counts the changes that were replaced by a stale notice.
    """

    def __init__(self, loop: AbstractEventLoop) -> None:
        self.keys = Subscriptions("watched keys", peer_max=CONNECTION_KEYS_MAX, total_max=BROKER_KEYS_MAX)
        self.skipped = 0
        self._loop = loop
        self._stale: dict[Peer, dict[str, None]] = {}
        self._stale_for_all: dict[str, None] = {}
        self._timer: TimerHandle | None = None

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
        notices_left = SLICE_NOTICES
        for change in changes:
            peers = self.keys.peers_of(change.key)
            if peers and (notices_left <= 0 or len(change.value or b"") > PUSHED_VALUE_BYTES_MAX):
                self._stale_for_all[change.key] = None
                self.skipped += len(peers)
                continue
            notices_left -= len(peers)
            for peer in peers:
                due.setdefault(peer, []).append(change)
        for peer, own in due.items():
            for part in batched(own, KV_ITEMS_MAX):
                push = KvChanged(part)
                if not _try_push(peer, push):
                    self._stale.setdefault(peer, {}).update({change.key: None for change in push.changes})
                    self.skipped += len(push.changes)
        if self._timer is None:
            self._report_stale()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _report_stale(self) -> None:
        """Tell the next slow watchers that can take output again which keys they must read anew."""
        self._mark_stale()
        notices_left = SLICE_NOTICES
        for peer in [each for each in self._stale if not is_behind(each)]:
            if notices_left <= 0:
                break
            stale = self._stale.pop(peer)
            keys = tuple(islice(stale, KV_ITEMS_MAX))
            notices_left -= len(keys)
            if keys and _try_push(peer, KvChanged((), keys)):
                for key in keys:
                    del stale[key]
            if stale:
                self._stale[peer] = stale
        has_more = self._stale or self._stale_for_all
        self._timer = self._loop.call_later(POLL_SECONDS, self._report_stale) if has_more else None

    def _mark_stale(self) -> None:
        notices_left = SLICE_NOTICES
        for key in list(islice(self._stale_for_all, SLICE_NOTICES)):
            if notices_left <= 0:
                return
            del self._stale_for_all[key]
            for peer in self.keys.peers_of(key):
                self._stale.setdefault(peer, {})[key] = None
                notices_left -= 1


def _try_push(peer: Peer, push: KvChanged) -> bool:
    if is_behind(peer) or not take_room(peer, message_bytes(push)):
        return False
    peer.push(push)
    return True
