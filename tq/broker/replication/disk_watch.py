"""Whether the disk answers in time.

While it syncs a leader takes nothing in, and sends heartbeats alone: a disk that takes half a second now and then is no reason to
elect another one. After the longest election time-out it is. The disk may never answer, so the leader falls silent then, and
whoever is served here is told.
"""

from __future__ import annotations

from tq.broker.replication.ports import Monotonic, RaftTimeouts


class SyncWatchdog:
    """Of the one sync that may be under way."""

    def __init__(self, clock: Monotonic, times: RaftTimeouts) -> None:
        self._clock = clock
        self._times = times
        self.is_syncing = False
        self.is_late = False
        """Said by whoever looks after `due` and has peers that could lead."""
        self.due = 0.0
        """When the sync under way begins to be late, by the clock."""

    def begin(self) -> float:
        """A sync has begun; when to look at it first: a leader's heartbeats may be due then."""
        now, self.is_syncing = self._clock(), True
        self.due = now + self._times.election_max
        return now + self._times.heartbeat

    def end(self) -> None:
        self.is_syncing = self.is_late = False
