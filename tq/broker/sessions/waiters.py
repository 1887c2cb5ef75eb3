"""Tracks the clients that are waiting for tasks to finish."""

from collections.abc import Callable, KeysView
from itertools import chain, islice

from tq.broker.backend import Peer

type WaitCallback = Callable[[], None]


class Waiters:
    """The clients that wait for tasks to end, by task id: watching peers and one-shot callbacks."""

    def __init__(self, on_wait: WaitCallback = lambda: None) -> None:
        """Start without waiters. on_wait: called whenever a client begins to wait."""
        self._on_wait = on_wait
        self._peers: dict[bytes, dict[Peer, None]] = {}
        self._watched: dict[Peer, dict[bytes, None]] = {}
        self._calls: dict[bytes, dict[WaitCallback, None]] = {}

    def watch(self, peer: Peer, task_id: bytes) -> None:
        self._peers.setdefault(task_id, {})[peer] = None
        self._watched.setdefault(peer, {})[task_id] = None
        self._on_wait()

    def add_callback(self, task_id: bytes, callback: WaitCallback) -> Callable[[], None]:
        """Register a callback for when the task finishes, and return a function that cancels it.

        Each registration needs a distinct callback. The task may have been retried by the time it runs.
        """
        self._calls.setdefault(task_id, {})[callback] = None
        self._on_wait()

        def unregister() -> None:
            calls = self._calls.get(task_id)
            if calls is not None:
                calls.pop(callback, None)
                if not calls:
                    del self._calls[task_id]

        return unregister

    def is_awaited(self, task_id: bytes) -> bool:
        return task_id in self._peers or task_id in self._calls

    def is_any_awaited(self, task_ids: KeysView[bytes]) -> bool:
        """Whether anyone waits for one of these tasks.

        Takes time in proportion to the ids or the waiters, whichever are fewer.
        """
        return not (task_ids.isdisjoint(self._peers.keys()) and task_ids.isdisjoint(self._calls.keys()))

    def awaited(self, limit: int) -> list[bytes]:
        """Return up to `limit` ids that have a waiter."""
        return list(islice(chain(self._peers, self._calls), limit))

    def any(self) -> bool:
        return bool(self._peers or self._calls)

    def take(self, task_id: bytes) -> tuple[list[Peer], list[WaitCallback]]:
        """Remove and return the task's watchers and callbacks."""
        peers = list(self._peers.pop(task_id, ()))
        for peer in peers:
            watched = self._watched[peer]
            del watched[task_id]
            if not watched:
                del self._watched[peer]
        return peers, list(self._calls.pop(task_id, ()))

    def peers(self) -> list[Peer]:
        return list(self._watched)

    def release(self, peer: Peer) -> None:
        """Drop all watches of a disconnected peer."""
        for task_id in self._watched.pop(peer, ()):
            peers = self._peers[task_id]
            del peers[peer]
            if not peers:
                del self._peers[task_id]
