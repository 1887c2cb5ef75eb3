"""A manually driven core in the cluster that most tests of single messages use."""

from tests.sim.manual_core import ManualCore
from tests.sim.memory_journal import MemoryJournal
from tq.broker.replication.journal.records import EntryId
from tq.broker.replication.raft.membership import Configuration
from tq.broker.replication.raft.messages import Append, PreVote, PreVoteRequest, Vote

THREE = Configuration.of({name: name for name in "abc"}, {"watcher": "watcher"})
ONES = [(1, b"%d" % number) for number in range(1, 6)]


class SingleCore(ManualCore):
    """Node a of THREE, whose journal holds `entries` as (term, data)."""

    def __init__(self, entries=(), commit=0):
        journal = MemoryJournal()
        for term, data in entries:
            journal.append(term, data)
        journal.set_term(journal.last.term, "")
        journal.set_commit_index(commit)
        journal.sync()
        super().__init__("a", "bc", journal=journal, observers=["watcher"])

    def append(self, previous, entries, *, term, commit=0, prev_term=None):
        """Hear an Append from b, whose log matches this node's up to `previous`."""
        is_held = previous <= self.journal.last.index
        last = self.journal.entry_id(previous) if is_held else EntryId(previous, term, 0)
        prev_term = last.term if prev_term is None else prev_term
        return self.hear("b", Append(term, 7, previous, prev_term, last.crc, commit, tuple(entries)))

    def ask(self):
        """Let the election timer expire, and return the pre-vote request."""
        self.now = self.core.next_due
        return next(message for _, message in self.go() if isinstance(message, PreVoteRequest))

    def win_election(self, epoch=1):
        """Become leader by the vote of b, and return the term."""
        asked = self.ask()
        self.hear("b", PreVote(asked.term, asked.round, True), epoch=epoch)
        term = self.core.status.term
        self.hear("b", Vote(term), epoch=epoch)
        assert self.core.status.role == "leader"
        return term

    @property
    def committed(self):
        return [data for _, data in self.delivered]

    @property
    def log(self):
        entries = map(self.journal.entry, range(1, self.journal.last.index + 1))
        return [(entry.term, entry.data) for entry in entries]
