"""Run times and error counts per task type, as the difference between `TaskCounters` and a snapshot.

Memory is bounded by one snapshot a minute for an hour, each with at most `LABELS_MAX` types and `other`.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from itertools import accumulate

from tq.broker.engine.reporting.counters import TaskCounters, TypeTotals
from tq.broker.engine.reporting.time_series import UNKNOWN, percentile
from tq.broker.machine.finalize import MINUTE_MS
from tq.broker.metrics.samples import TASK_BOUNDS_MS
from tq.messages.search import TIMING_MINUTES_MAX, Timings, TypeTimings


class TimingHistory:
    def __init__(self, counters: TaskCounters, now_ms: Callable[[], int]) -> None:
        """now_ms: the entry clock."""
        self._counters = counters
        self._now_ms = now_ms
        self._snapshots: deque[tuple[int, dict[str, TypeTotals]]] = deque(maxlen=TIMING_MINUTES_MAX + 1)

    def sample(self) -> None:
        """Take a snapshot if one is due. Call after `TaskCounters.finish_replay`, then every second."""
        now_ms = self._now_ms()
        if not self._snapshots or now_ms - self._snapshots[-1][0] >= MINUTE_MS:
            self._snapshots.append((now_ms, self._counters.by_type()))

    def timings(self, minutes: int) -> Timings:
        """Cover up to a minute more than `minutes`, or the time since the broker started."""
        now_ms = self._now_ms()
        old_enough = (one for one in reversed(self._snapshots) if now_ms - one[0] >= minutes * MINUTE_MS)
        start_ms, before = next(old_enough, self._snapshots[0])
        types = [
            _timings(task_type, before.get(task_type), totals)
            for task_type, totals in self._counters.by_type().items()
        ]
        active = (one for one in types if one.mean_ms != UNKNOWN or one.dead_lettered)
        ordered = sorted(active, key=lambda one: (-one.total_ms, one.task_type))
        return Timings(tuple(ordered), max(now_ms - start_ms, 0))


def _timings(task_type: str, before: TypeTotals | None, after: TypeTotals) -> TypeTimings:
    before = before or TypeTotals(0, 0, 0, 0, (0,) * len(after.runs))
    runs = [late - early for early, late in zip(before.runs, after.runs, strict=True)]
    total_ms = max(after.run_ms - before.run_ms, 0)
    return TypeTimings(
        task_type,
        after.completed - before.completed,
        after.errors - before.errors,
        after.dead_lettered - before.dead_lettered,
        total_ms,
        round(total_ms / sum(runs)) if any(runs) else UNKNOWN,
        _percentile_ms(runs, total_ms, 50),
        _percentile_ms(runs, total_ms, 99),
    )


def _percentile_ms(runs: list[int], total_ms: int, percent: int) -> int:
    """Interpolate within a bucket, but no higher than the exact total allows.

    Buckets are wide: by interpolation alone, runs that all take 1.1 s have a median of 3 s.
    """
    estimate_ms = percentile(runs, percent)
    if estimate_ms == UNKNOWN:
        return UNKNOWN
    floors_ms = (0, *TASK_BOUNDS_MS)
    spare_ms = max(total_ms - sum(count * floor for count, floor in zip(runs, floors_ms, strict=True)), 0)
    rank = math.ceil(sum(runs) * percent / 100)
    bucket = bisect_left(list(accumulate(runs)), rank)
    # The run at this rank shares the spare time with the slower ones in its bucket.
    sharing = sum(runs[: bucket + 1]) - rank + 1
    return min(estimate_ms, floors_ms[bucket] + round(spare_ms / sharing))
