"""Judges a node's disk by how long its syncs take, and by how its store keeps up.

It does no I/O, so the simulator runs it too.
"""

from collections import deque
from collections.abc import Callable
from enum import IntEnum

from tq.broker.metrics.samples import WriteProgress

SLOW_S, STALLED_S = 0.2, 2.0
"""The default times after which a sync is slow, or stalled.

A cluster derives both from its election timeout.
"""
SLOW_BYTES_PER_S = 10 * 1024**2
"""The disk write rate that is assumed when giving a sync extra time for the size of its data."""
SLOW_SYNCS = 3
"""The disk turns slow once this many more syncs were slow than fast, and recovers in the same way."""
IDLE_S = 2.0
"""How long a disk may have no sync before it needs a probe, so that its condition is noticed."""
STORE_WINDOW_S = 10.0
SLOW_BEHIND_S, RECOVERED_BEHIND_S = 5.0, 1.0
"""How long large writes must have waited, within the window, for a disk to count as slow or recovered.

It counts as slow only if it also writes less than SLOW_BYTES_PER_S.
"""
STORE_STALLED_S = 10.0
"""The longest that one job of the store may take. Its sync can have 64 MiB to write."""


class DiskCondition(IntEnum):
    """The health of a node's disk. Peers exchange these numbers."""

    GOOD = 0
    SLOW = 1
    STALLED = 2
    CORRUPT = 3
    UNREADABLE = 4


class DiskWatch:
    """Judges a disk by the durations of its syncs.

    Use it only from the event loop. Times are monotonic seconds.
    """

    def __init__(
        self, clock: Callable[[], float], *, slow_s: float = SLOW_S, stalled_s: float = STALLED_S
    ) -> None:
        self._clock = clock
        self.slow_s = slow_s
        self._stalled_s = stalled_s
        self._queued: deque[tuple[float, float]] = deque()
        """For each unfinished sync: when it was queued, and its `allowance_s`."""
        self._last_size = 0
        self._slow_syncs = 0
        self._syncs = self._syncs_seen = 0
        self._active_at = clock()
        self.is_slow = False
        self.is_store_slow = False
        self._progress: deque[tuple[float, WriteProgress]] = deque()
        self._store_job: int | None = None
        self._store_job_at = 0.0
        self.store_waiting_s = 0.0
        """How long the store's job in progress has been seen to run."""
        self.is_corrupt = False
        """Whether a bad checksum has been read. The reader sets it."""
        self.is_unreadable = False
        """Whether reads have lately failed with an I/O error."""
        self.on_change: Callable[[], None] = lambda: None
        """Called as soon as `is_slow` changes, so that a leader starts no further slow write."""

    @property
    def waiting_s(self) -> float:
        """How long the oldest unfinished sync has waited, also behind other jobs."""
        return self._clock() - self._queued[0][0] if self._queued else 0.0

    def allowance_s(self, size: int) -> float:
        """The further time that the next sync may take for its data before it counts as stalled.

        The previous sync's data counts too, since this one shares the disk with its write to the store.
        """
        return (self._last_size + size) / SLOW_BYTES_PER_S

    @property
    def condition(self) -> DiskCondition:
        is_sync_late = self._queued and self.waiting_s >= self._stalled_s + self._queued[0][1]
        if is_sync_late or self.store_waiting_s >= max(STORE_STALLED_S, self._stalled_s):
            return DiskCondition.STALLED
        if self.is_corrupt:
            return DiskCondition.CORRUPT
        if self.is_unreadable:
            return DiskCondition.UNREADABLE
        return DiskCondition.SLOW if self.is_slow or self.is_store_slow else DiskCondition.GOOD

    def needs_probe(self) -> bool:
        """Whether the disk has been idle for so long that a test write is due. Ask about once a second."""
        if self._queued or self._syncs != self._syncs_seen:
            self._syncs_seen, self._active_at = self._syncs, self._clock()
        return self._clock() - self._active_at >= IDLE_S

    def begin(self, size: int = 0) -> None:
        """Record that a sync of `size` bytes has been queued."""
        self._queued.append((self._clock(), self.allowance_s(size)))

    def end(self, duration_s: float, size: int = 0) -> None:
        """Record that the oldest queued sync has returned, after keeping the disk busy for `duration_s`."""
        self._queued.popleft()
        self.record(duration_s, size)

    def record(self, duration_s: float, size: int = 0) -> None:
        """Count a sync of `size` bytes."""
        self._syncs += 1
        self._last_size = size
        if duration_s > self.slow_s + size / SLOW_BYTES_PER_S:
            self._set_slow_syncs(min(self._slow_syncs + 1, SLOW_SYNCS))
        elif self._slow_syncs:
            self._set_slow_syncs(self._slow_syncs - 1)

    def record_progress(self, progress: WriteProgress) -> None:
        """Judge the disk by the store's background writes, which no commit waits for.

        Call about once a second.
        """
        now = self._clock()
        if progress.store_job is None or progress.store_job != self._store_job:
            self._store_job, self._store_job_at = progress.store_job, now
        self.store_waiting_s = now - self._store_job_at
        self._progress.append((now, progress))
        while now - self._progress[0][0] > STORE_WINDOW_S:
            self._progress.popleft()
        _, oldest = self._progress[0]
        behind_s = progress.behind_s - oldest.behind_s
        is_long = behind_s >= (RECOVERED_BEHIND_S if self.is_store_slow else SLOW_BEHIND_S)
        self.is_store_slow = (
            is_long and progress.stored_bytes - oldest.stored_bytes < behind_s * SLOW_BYTES_PER_S
        )

    def mark_slow(self) -> None:
        """Count the disk as slow at once, until its syncs prove otherwise."""
        self._set_slow_syncs(SLOW_SYNCS + len(self._queued))

    def _set_slow_syncs(self, count: int) -> None:
        self._slow_syncs = count
        if (count == 0 and self.is_slow) or (count >= SLOW_SYNCS and not self.is_slow):
            self.is_slow = not self.is_slow
            self.on_change()
