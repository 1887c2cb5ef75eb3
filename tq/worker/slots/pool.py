"""One executor's share of the worker's slots."""

from collections import deque

from tq.model.limits import CAPACITY_MAX
from tq.worker.attempt import RunningAttempt
from tq.worker.slots.controller import Usage


class SlotPool:
    """One executor's share of the worker's slots.

    Only the scheduler changes it. With a fixed concurrency it has no limit of its own.

    waiting: ordinary tasks that have no slot. The broker knows only the total of all pools.
    reduced_ms: when the limit was last lowered. Attempts that began earlier do not count as failed.
    has_returned_tasks: some waited for too long, and no slot has been free since.
    """

    __slots__ = (
        "busy_ms",
        "ended",
        "failed",
        "has_returned_tasks",
        "limit",
        "reduced_ms",
        "running",
        "waiting",
    )

    def __init__(self) -> None:
        self.limit = CAPACITY_MAX
        self.running = self.ended = self.failed = self.reduced_ms = 0
        self.busy_ms = 0
        """The sum of the times at which slots were freed, minus those at which they were taken.

        Adding the present time for each slot in use gives the total busy time.
        """
        self.waiting: deque[RunningAttempt] = deque()
        self.has_returned_tasks = False

    @property
    def is_overloaded(self) -> bool:
        """Whether the executor has more work than slots, so that its next free slot is not for a prefetched
        task.
        """
        return bool(self.waiting) or self.has_returned_tasks or self.running > self.limit

    def clear(self) -> list[RunningAttempt]:
        """Remove and return the waiting tasks."""
        attempts = list(self.waiting)
        self.waiting.clear()
        return attempts

    def usage(self, now_ms: int) -> Usage:
        busy_ms = self.busy_ms + self.running * now_ms
        return Usage(now_ms / 1000, busy_ms / 1000, self.ended, self.failed)

    def longest_wait_ms(self, now_ms: int) -> int:
        return now_ms - self.waiting[0].started_ms if self.waiting else 0
