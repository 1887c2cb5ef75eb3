"""Holds the core's output until the sync that covers it has returned.

Messages are released by peer id, in order per peer, followed by commits. Sorting keeps this deterministic,
since the library iterates over sets.
"""

from collections import deque
from collections.abc import Callable

from tq.broker.replication.raft.interfaces import PeerSender
from tq.broker.replication.raft.messages import Message


class Outbox:
    def __init__(self, links: PeerSender) -> None:
        self._links = links
        self._held: dict[str, list[Message]] = {}
        self._committed: deque[tuple[int, Callable[[], None]]] = deque()

    def send(self, peer: str, message: Message) -> None:
        """Send at once. Only for messages that promise no durability, such as a leader's appends."""
        self._links.send(peer, message)

    def hold(self, peer: str, message: Message) -> None:
        self._held.setdefault(peer, []).append(message)

    def commit(self, index: int, tell: Callable[[], None]) -> None:
        """Queue a commit notification until the entry is durable here."""
        self._committed.append((index, tell))

    def drop_commits(self) -> None:
        """Drop the notifications that an installed snapshot has superseded."""
        self._committed.clear()

    def release(self, durable_index: int, *, may_commit: bool) -> None:
        """Release the output after a sync. `may_commit` is False while a snapshot is being installed."""
        held, self._held = self._held, {}
        for peer in sorted(held):
            for message in held[peer]:
                self._links.send(peer, message)
        committed = self._committed
        while may_commit and committed and committed[0][0] <= durable_index:
            committed.popleft()[1]()
