"""Holds prefetched tasks until a slot is free."""

from __future__ import annotations

import threading
from collections import deque

from tq.clock import Clock
from tq.limits import PREFETCH_WAIT_MS_MAX
from tq.worker.attempt import RunningAttempt


class PrefetchBuffer:
    """A thread-safe FIFO, bounded by the prefetch limit.

    A task that has waited longer than PREFETCH_WAIT_MS_MAX never starts, since the broker may meanwhile have
    paused, expired or outranked it.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._waiting: deque[RunningAttempt] = deque()
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, run: RunningAttempt) -> None:
        run.is_waiting = True
        self._waiting.append(run)

    def take(self, lane: str | None = None) -> RunningAttempt | None:
        """Start the oldest task's clock and return it, unless it is overdue or not for the given executor."""
        now_ms = self._clock.monotonic_ms()
        with self._lock:
            if not self._waiting:
                return None
            run = self._waiting[0]
            if now_ms - run.started_ms > PREFETCH_WAIT_MS_MAX or lane not in (None, run.definition.lane):
                return None
            self._waiting.popleft()
            run.begin(now_ms)
            return run

    def take_after(self, finished: RunningAttempt) -> RunningAttempt | None:
        """Pass a finished attempt's slot to the next task, without a round trip to the main loop.

        Executors call this before they post the result, and must run the task that it returns.
        """
        if not self._waiting or finished.stop_cause >= 0:
            return None
        run = finished.successor = self.take(finished.definition.lane)
        return run

    def remove(self, run: RunningAttempt) -> bool:
        """Remove a task. False means that it has started."""
        with self._lock:
            if run.is_waiting:
                self._waiting.remove(run)
            return run.is_waiting

    def clear(self) -> list[RunningAttempt]:
        """Remove and return all tasks."""
        with self._lock:
            runs = list(self._waiting)
            self._waiting.clear()
            return runs

    def overdue_in_ms(self) -> int | None:
        """Return the time until the oldest task is overdue, or None if the buffer is empty."""
        with self._lock:
            if not self._waiting:
                return None
            return self._waiting[0].started_ms + PREFETCH_WAIT_MS_MAX + 1 - self._clock.monotonic_ms()
