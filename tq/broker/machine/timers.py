"""Timers and lease deadlines.

Timers (schedules, retries, expiries, unique keys) are numerous and distant, so they are kept sorted. Leases
change constantly and rarely expire, so they use one-second slots.

Due items come out in an order independent of insertion history: a tick stops at a limit, and every node must
stop at the same item.
"""

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import TypeAlias

from tq.broker.machine.records import LiveTask
from tq.broker.machine.sorted_set import SortedSet

DUE, EXPIRY, UNIQUE = 0, 1, 2
Timer: TypeAlias = "tuple[int, int, int, LiveTask | str]"
"""(when_ms, task seq or 0 for a unique key, DUE | EXPIRY | UNIQUE, the task or the unique key)"""

SLOT_MS = 1_000
SECONDS_SPARE = 1_000
"""How many emptied seconds the heap of lease deadlines may hold before it is rebuilt."""


class Timers:
    """The due times, expiries and unique keys that wait for a time.

    Code that changes a task must cancel the timers that no longer apply to it.
    """

    def __init__(self, timers: Iterable[Timer] = ()) -> None:
        self.armed: SortedSet[Timer] = SortedSet(timers)

    def add(self, when_ms: int, seq: int, what: int, subject: LiveTask | str) -> None:
        self.armed.add((when_ms, seq, what, subject))

    def cancel(self, when_ms: int, what: int, task: LiveTask) -> None:
        """Remove a task's timer, if it has this one."""
        self.armed.discard((when_ms, task.seq, what, task))

    def next_ms(self) -> int | None:
        first = self.armed.first()
        return None if first is None else first[0]

    def pop_due(self, now_ms: int) -> Timer | None:
        """Remove and return the next timer due by now_ms."""
        first = self.armed.first()
        if first is None or first[0] > now_ms:
            return None
        self.armed.discard(first)
        return first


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
        """Return the end of the earliest second that has lease deadlines, when all of those have passed."""
        while self._seconds and self._seconds[0] not in self._slots:
            heappop(self._seconds)
        return (self._seconds[0] + 1) * SLOT_MS if self._seconds else None

    def due(self, now_ms: int, limit: int) -> list[LiveTask]:
        """Return up to `limit` tasks whose lease deadline is in a second that has passed, without removing
        them.

        They are ordered by that second, and then by seq.
        """
        found: list[LiveTask] = []
        for second in sorted(second for second in self._slots if (second + 1) * SLOT_MS <= now_ms):
            found.extend(sorted(self._slots[second].values(), key=_seq))
            if len(found) >= limit:
                break
        return found[:limit]


def _seq(task: LiveTask) -> int:
    return task.seq
