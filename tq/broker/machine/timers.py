"""Timers and lease deadlines.

Timers (schedules, retries, expiries, unique keys) are numerous and rarely cancelled, so they use a heap with
lazy deletion. Leases change constantly and rarely expire, so they use one-second slots with exact removal.

Due items come out in an order independent of insertion history: a tick stops at a limit, and every node must
stop at the same item.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import TypeAlias

from tq.broker.machine.records import LiveTask
from tq.task import COMPLETED, RETRYING, SCHEDULED

DUE, EXPIRY, UNIQUE = 0, 1, 2
Timer: TypeAlias = "tuple[int, int, int, LiveTask | str]"
"""(when_ms, task seq or 0 for a unique key, DUE | EXPIRY | UNIQUE, the task or the unique key)"""

SLOT_MS = 1_000
SWEEP_MIN = 10_000
"""Fewer stale timers than this are not worth a sweep."""
SECONDS_SPARE = 1_000
"""Slack for emptied slots in the heap of seconds before it is rebuilt."""


class TimerHeap:
    def __init__(self) -> None:
        self.heap: list[Timer] = []
        self._stale = 0

    def add(self, when_ms: int, seq: int, what: int, subject: LiveTask | str) -> None:
        heappush(self.heap, (when_ms, seq, what, subject))

    def load(self, timers: list[Timer]) -> None:
        """Replace all timers in linear time."""
        self.heap = timers
        heapify(self.heap)
        self._stale = 0

    def mark_stale(self) -> None:
        """Count one timer as stale. Overcounting only causes an earlier sweep."""
        self._stale += 1
        if self._stale > SWEEP_MIN and 2 * self._stale > len(self.heap):
            self.load([timer for timer in self.heap if is_live(timer)])

    def next_ms(self) -> int | None:
        """When the next live entry falls due."""
        while self.heap:
            if is_live(self.heap[0]):
                return self.heap[0][0]
            heappop(self.heap)
        return None

    def pop_due(self, now_ms: int) -> Timer | None:
        """Remove and return the next live entry due by now_ms."""
        while self.heap and self.heap[0][0] <= now_ms:
            timer = heappop(self.heap)
            if is_live(timer):
                return timer
        return None


def is_live(timer: Timer) -> bool:
    """Whether a timer still applies. Its task may have finished or been rescheduled."""
    when_ms, _, what, subject = timer
    if isinstance(subject, str):
        return True
    if what == DUE:
        return subject.due_ms == when_ms and subject.state in (SCHEDULED, RETRYING)
    # Only a task that has never started can expire. A debounced send can postpone its expiry.
    is_current = subject.extras is not None and subject.extras.expires_at_ms == when_ms
    return is_current and subject.attempts == 0 and subject.state < COMPLETED


class LeaseDeadlines:
    """Leases by the second in which their deadline falls."""

    def __init__(self) -> None:
        self._slots: dict[int, dict[bytes, LiveTask]] = {}
        self._seconds: list[int] = []

    def add(self, task: LiveTask, deadline_ms: int) -> None:
        second = deadline_ms // SLOT_MS
        slot = self._slots.get(second)
        if slot is None:
            slot = self._slots[second] = {}
            heappush(self._seconds, second)
            if len(self._seconds) > 2 * len(self._slots) + SECONDS_SPARE:
                self._seconds = sorted(self._slots)
        slot[task.task_id] = task

    def __len__(self) -> int:
        return sum(len(slot) for slot in self._slots.values())

    def remove(self, task: LiveTask, deadline_ms: int) -> None:
        second = deadline_ms // SLOT_MS
        slot = self._slots[second]
        del slot[task.task_id]
        if not slot:
            del self._slots[second]

    def next_ms(self) -> int | None:
        """Return the end of the earliest non-empty slot, when all its deadlines have passed."""
        while self._seconds and self._seconds[0] not in self._slots:
            heappop(self._seconds)
        return (self._seconds[0] + 1) * SLOT_MS if self._seconds else None

    def due(self, now_ms: int, limit: int) -> list[LiveTask]:
        """Return up to `limit` tasks from elapsed slots, ordered by slot and seq, without removing them."""
        found: list[LiveTask] = []
        for second in sorted(second for second in self._slots if (second + 1) * SLOT_MS <= now_ms):
            found.extend(sorted(self._slots[second].values(), key=_seq))
            if len(found) >= limit:
                break
        return found[:limit]


def _seq(task: LiveTask) -> int:
    return task.seq
