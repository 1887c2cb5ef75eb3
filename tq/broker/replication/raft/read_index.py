"""Linearizable reads without a log entry (ReadIndex, thesis 6.4).

A read records the commit index, waits for a quorum to acknowledge a later message, and then waits until that
index is applied. The leader must have committed an entry in its own term, or its commit index could be stale.
"""

from typing import NamedTuple

from tq.broker.replication.raft.interfaces import OnDone
from tq.errors import BrokerUnavailable, TqError

READS_MAX = 10_000
"""Pending reads. One round of heartbeats confirms them all."""


class _Read(NamedTuple):
    """A read that waits until the leader has confirmed its leadership.

    seq: a quorum must acknowledge a message with a higher number.
    """

    commit_index: int
    seq: int
    deadline: float
    done: OnDone


class PendingReads:
    def __init__(self) -> None:
        self._waiting: list[_Read] = []

    def __bool__(self) -> bool:
        return bool(self._waiting)

    @property
    def is_full(self) -> bool:
        return len(self._waiting) >= READS_MAX

    def add(self, index: int, seq: int, deadline: float, done: OnDone) -> None:
        self._waiting.append(_Read(index, seq, deadline, done))

    def confirm(self, majority_seq: int, applied: int) -> None:
        """Complete reads older than `majority_seq`, the latest that a quorum acknowledged, once applied."""
        waiting, self._waiting = self._waiting, []
        ready: list[_Read] = []
        for read in waiting:
            is_ready = read.seq < majority_seq and read.commit_index <= applied
            (ready if is_ready else self._waiting).append(read)
        for read in ready:
            read.done(read.commit_index)

    def refuse(self, error: TqError) -> None:
        """Fail all pending reads."""
        waiting, self._waiting = self._waiting, []
        for read in waiting:
            read.done(error)

    def expire(self, now: float) -> None:
        overdue = [read for read in self._waiting if read.deadline <= now]
        if overdue:
            self._waiting = [read for read in self._waiting if read.deadline > now]
            for read in overdue:
                read.done(BrokerUnavailable("no majority of the nodes replied in time"))

    def next_due(self) -> float:
        return min(read.deadline for read in self._waiting) if self._waiting else float("inf")
