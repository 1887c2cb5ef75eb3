"""One node of three by itself: each message it hears is handed to it, and what it says to that is seen."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from tests.sim.memory_journal import MemoryJournal
from tests.unit.broker.replication.virtual_cluster import TIMES
from tq.broker.replication.journal.records import EntryId
from tq.broker.replication.raft.core import RaftCore
from tq.broker.replication.raft.interfaces import SnapshotInfo
from tq.broker.replication.raft.membership import Configuration
from tq.broker.replication.raft.messages import Append, Message, PreVote, PreVoteRequest, Vote

THREE = Configuration.of({"a": "", "b": "", "c": ""}, {"watcher": ""})
STEPS_MAX = 1_000


class SingleCore:
    """One core, its time moved by hand, its messages caught."""

    def __init__(self, entries: Iterable[tuple[int, bytes]] = (), commit: int = 0) -> None:
        self.now = 100.0
        self.journal = MemoryJournal()
        for term, data in entries:
            self.journal.append(term, data)
        self.journal.set_term(self.journal.last.term, "")
        self.journal.set_commit_index(commit)
        self.journal.sync()
        self.sent: list[tuple[str, Message]] = []
        self.committed: list[bytes] = []
        self.core = RaftCore(
            "a",
            THREE,
            self.journal,
            self,
            self,
            self,
            clock=lambda: self.now,
            rng=Random(1).random,
            times=TIMES,
        )
        for epoch, peer in enumerate(("b", "c", "watcher")):
            self.core.connected(peer, epoch)
        self.turn()

    def send(self, peer: str, message: Message) -> None:
        self.sent.append((peer, message))

    def on_commit(self, index: int, data: bytes) -> None:
        self.committed.append(data)

    def on_installed(self, link: EntryId) -> None:
        """Not looked at."""

    def on_role(self, role: str, leader: str, term: int) -> None:
        """Not looked at."""

    def newest(self) -> SnapshotInfo | None:
        return None

    def turn(self) -> list[tuple[str, Message]]:
        """Step until nothing is due; what was sent meanwhile."""
        self.sent = []
        for _ in range(STEPS_MAX):
            if self.core.step():
                self.journal.sync()
                self.core.synced()
            elif self.core.next_due > self.now:
                return self.sent
        raise AssertionError("the core does not come to rest")

    def hear(self, peer: str, message: Message, epoch: int | None = None) -> list[tuple[str, Message]]:
        self.core.receive(peer, {"b": 0, "c": 1, "watcher": 2}[peer] if epoch is None else epoch, message)
        return self.turn()

    def append(
        self,
        previous: int,
        entries: Iterable[tuple[int, bytes]],
        *,
        term: int,
        commit: int = 0,
        prev_term: int | None = None,
    ) -> list[tuple[str, Message]]:
        """As the leader of term, b, would send it if it had what is here up to previous."""
        link = (
            self.journal.entry_id(previous)
            if previous <= self.journal.last.index
            else EntryId(previous, term, 0)
        )
        message = Append(
            term, 7, previous, link.term if prev_term is None else prev_term, link.crc, commit, tuple(entries)
        )
        return self.hear("b", message)

    def ask(self) -> PreVoteRequest:
        """Let the leader's time run out; what the others are asked."""
        self.now = self.core.next_due
        return next(message for _, message in self.turn() if isinstance(message, PreVoteRequest))

    def lead(self, epoch: int | None = None) -> int:
        """Become leader by the vote of b; the term. epoch: of b's stream."""
        asked = self.ask()
        self.hear("b", PreVote(asked.term, asked.round, True), epoch)
        term = self.core.status.term
        self.hear("b", Vote(term), epoch)
        assert self.core.status.role == "leader"
        return term

    @property
    def log(self) -> list[tuple[int, bytes]]:
        found = [self.journal.entry(i) for i in range(1, self.journal.last.index + 1)]
        return [(entry.term, entry.data) for entry in found]
