"""Holds back writers while the store or the journal is behind, so that a commit need not wait for either.

| State | When | Who waits |
|---|---|---|
| Behind | BEHIND_BYTES wait for the store, or a database is near a stall | Large writes, at the gate |
| Full | FULL_BYTES wait for the store | Every entry: a leader proposes none, and a follower accepts none |

The rows that wait for the store therefore exceed FULL_BYTES by no more than those of the entries in flight.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable

BEHIND_BYTES = 16 * 1024**2
"""The unwritten bytes from which the store is behind. Reads wait for earlier writes, so this is small."""
FULL_BYTES = 64 * 1024**2
"""The unwritten bytes at which the store is full. It leaves room for small writes behind large ones."""
CHECK_BYTES = 1024**2
"""The databases are asked for their state after this many bytes. Asking takes about 50 microseconds."""
POLL_S = 0.005
"""How often RocksDB is asked while writers wait, since it announces no end of a flush."""


class Backpressure:
    """Counts the bytes that wait for the store. Use it only from the event loop."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        *,
        is_leader: Callable[[], bool] = lambda: True,
        is_near_stall: Callable[[], bool] = lambda: False,
    ) -> None:
        """Start without a backlog.

        is_leader: a node that does not lead holds back nobody, since it only redirects its writers.
        is_near_stall: whether RocksDB would soon stop the writes to the store or the journal.
        """
        self._loop = loop
        self._is_leader = is_leader
        self._is_near_stall = is_near_stall
        self.backlog_bytes = 0
        self.stored_bytes = 0
        """The total bytes that the store has written."""
        self.holds_large_writes = False
        self.holds_entries = False
        self._unchecked_bytes = 0
        self._behind_s = 0.0
        self._checked_at = 0.0
        self._timer: TimerHandle | None = None
        """The timer for the next check, which is set exactly while the store is behind."""
        self._waiting: dict[Callable[[], None], None] = {}
        self._is_stopped = False

    @property
    def is_full(self) -> bool:
        return self.backlog_bytes >= FULL_BYTES

    @property
    def behind_s(self) -> float:
        """The total time for which the store has been behind with its writes."""
        return self._behind_s

    def on_queued(self, size: int) -> None:
        self.backlog_bytes += size
        self._unchecked_bytes += size
        if self._unchecked_bytes >= CHECK_BYTES or self.backlog_bytes >= BEHIND_BYTES:
            self._check()

    def on_stored(self, size: int) -> None:
        self.backlog_bytes -= size
        self.stored_bytes += size
        if size >= CHECK_BYTES:  # such a write may have filled a memtable
            self._check()

    def wait(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` once, when large writes or entries may go on. It must check which."""
        self._waiting[on_change] = None

    def stop(self) -> None:
        """Let every writer go on, and ask the databases no more."""
        self._is_stopped = True
        self._check()

    def _check(self) -> None:
        now = self._loop.time()
        if self._timer is not None:
            self._timer.cancel()
            self._behind_s += now - self._checked_at
        self._checked_at = now
        self._unchecked_bytes = 0
        is_behind = not self._is_stopped and (self.backlog_bytes >= BEHIND_BYTES or self._is_near_stall())
        self._timer = self._loop.call_later(POLL_S, self._check) if is_behind else None
        held = (self.holds_large_writes, self.holds_entries)
        self.holds_large_writes = is_behind and self._is_leader()
        self.holds_entries = self.holds_large_writes and self.is_full
        if (self.holds_large_writes, self.holds_entries) < held:
            for on_change in self._waiting:
                self._loop.call_soon(on_change)  # not at once, since this may be the middle of an apply
            self._waiting.clear()
