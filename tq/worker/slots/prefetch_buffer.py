"""Holds prefetched tasks until a slot is free."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Container

from tq.clock import Clock
from tq.limits import PREFETCH_WAIT_MS_MAX
from tq.worker.attempt import RunningAttempt


class PrefetchBuffer:
    """A thread-safe FIFO, bounded by the prefetch limit.

    A task that has waited longer than PREFETCH_WAIT_MS_MAX never starts, since the broker may meanwhile have
    paused, expired or outranked it.

    The process executor borrows tasks to queue them in its children. They remain part of the buffer, which
    recalls them when it needs them. Only `take_after` may be called from another thread.
    """

    def __init__(self, clock: Clock, contended: Container[str]) -> None:
        """contended: the executors that must now give their slots back, instead of passing them on."""
        self._contended = contended
        self._clock = clock
        self._waiting: deque[RunningAttempt] = deque()
        self._lent: set[RunningAttempt] = set()
        self._recall: Callable[[], None] = lambda: None
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._waiting) + len(self._lent)

    @property
    def available(self) -> int:
        """The number of tasks that are not lent."""
        return len(self._waiting)

    def add(self, run: RunningAttempt) -> None:
        run.is_waiting = True
        self._waiting.append(run)

    def take(self, has_room: Callable[[str], bool]) -> RunningAttempt | None:
        """Start the oldest task's clock and return it, unless it is overdue or its executor has no slot."""
        if self._lent and not self._waiting and has_room("process"):
            self._recall()  # a slot is free, so nothing should wait in a busy child
        return self._take_oldest(has_room)

    def _take_oldest(self, is_wanted: Callable[[str], bool]) -> RunningAttempt | None:
        now_ms = self._clock.monotonic_ms()
        with self._lock:
            if not self._waiting:
                return None
            run = self._waiting[0]
            if now_ms - run.started_ms > PREFETCH_WAIT_MS_MAX or not is_wanted(run.definition.lane):
                return None
            self._waiting.popleft()
            run.begin(now_ms)
            return run

    def take_after(self, finished: RunningAttempt) -> RunningAttempt | None:
        """Pass a finished attempt's slot to the next task, without a round trip to the main loop.

        Executors call this before they post the result, and must run the task that it returns.
        They must not call it after a result with a pause.
        """
        executor = finished.definition.lane
        if not self._waiting or finished.stop_cause >= 0 or executor in self._contended:
            return None
        run = finished.successor = self._take_oldest(executor.__eq__)
        return run

    def remove(self, run: RunningAttempt) -> bool:
        """Remove a task. False means that it has started."""
        if run in self._lent:
            self._recall()
        with self._lock:
            if run.is_waiting:
                self._waiting.remove(run)
            return run.is_waiting

    def recall_lent(self) -> None:
        self._recall()

    def clear(self) -> list[RunningAttempt]:
        """Remove and return all tasks."""
        self._recall()
        with self._lock:
            runs = list(self._waiting)
            self._waiting.clear()
            return runs

    def overdue_in_ms(self) -> int | None:
        """Return the time until the oldest task is overdue, or None if the buffer is empty."""
        with self._lock:
            runs = [self._waiting[0], *self._lent] if self._waiting else self._lent
            if not runs:
                return None
            arrived_ms = min(run.started_ms for run in runs)
        return arrived_ms + PREFETCH_WAIT_MS_MAX + 1 - self._clock.monotonic_ms()

    # Lending

    def set_borrower(self, recall: Callable[[], None]) -> None:
        """`recall` must pass every lent task to either `restore` or `start_lent`."""
        self._recall = recall

    def lend(self, executor: str, count: int, payload_bytes_max: int) -> list[RunningAttempt]:
        """Lend up to `count` of the oldest tasks. Stops at one that is overdue, large or not its own."""
        oldest_ms = self._clock.monotonic_ms() - PREFETCH_WAIT_MS_MAX
        runs: list[RunningAttempt] = []
        with self._lock:
            while self._waiting and len(runs) < count and executor not in self._contended:
                run = self._waiting[0]
                is_small = len(run.delivery.payload) <= payload_bytes_max
                if run.started_ms < oldest_ms or run.definition.lane != executor or not is_small:
                    break
                runs.append(self._waiting.popleft())
        self._lent.update(runs)
        return runs

    def start_lent(self, run: RunningAttempt, previous: RunningAttempt) -> None:
        """Start a lent task's clock and pass it the slot of the attempt that ran before it."""
        self._lent.remove(run)
        run.begin(self._clock.monotonic_ms())
        previous.successor = run

    def restore(self, runs: list[RunningAttempt]) -> None:
        """Put lent tasks back in order of arrival."""
        self._lent.difference_update(runs)
        with self._lock:
            self._waiting = deque(sorted([*runs, *self._waiting], key=lambda run: run.started_ms))
