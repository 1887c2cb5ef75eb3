"""The last hour's throughput and latency, from snapshots of `TaskCounters`.

Totals are sampled each minute and queues every few seconds; each value is the difference of two snapshots.
For minutes before this process started, only completions are known, from the machine's meter.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tq.broker.engine.reporting.counters import KINDS_ON_DEMAND_MAX, CounterTotals, TaskCounters
from tq.broker.engine.reporting.statistics import HOUR_MINUTES
from tq.broker.machine.finalize import MINUTE_MS
from tq.broker.machine.state import MachineState, MinuteCounts
from tq.broker.metrics.samples import TASK_BOUNDS_MS
from tq.messages import Latency, Series

WINDOW_MINUTES = 5
"""The window for latency percentiles."""
SAMPLE_MS = 5_000
"""The interval between per-queue samples."""
SAMPLES_MAX = MINUTE_MS // SAMPLE_MS + 1
SAMPLED_MS_MIN = 2 * SAMPLE_MS
"""The shortest window for which a rate is reported."""
UNKNOWN = -1


class _Snapshot(NamedTuple):
    """Counters at the end of a minute, or now. tiers: pending tasks, low, normal and high."""

    total: CounterTotals
    tiers: tuple[int, int, int]


class _Sample(NamedTuple):
    at_ms: int
    queues: dict[str, tuple[int, int]]
    """queue -> (submitted, finished) since start"""


class TimeSeries:
    def __init__(self, state: MachineState, counters: TaskCounters, now_ms: Callable[[], int]) -> None:
        """now_ms: the entry clock."""
        self._state = state
        self._counters = counters
        self._now_ms = now_ms
        self._snapshots: dict[int, _Snapshot] = {}
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)
        self._minute = 0

    def finish_replay(self) -> None:
        """Take the first snapshot. Call after `TaskCounters.finish_replay`."""
        self._minute = self._now_ms() // MINUTE_MS
        self._snapshots = {self._minute - 1: self._snapshot()}
        self._samples.clear()
        self._sample(self._now_ms())

    def sample(self) -> None:
        """Take any snapshots that are due. Call about once a second."""
        now_ms = self._now_ms()
        minute = now_ms // MINUTE_MS
        if minute > self._minute:
            # After a stall of several minutes, the first of them gets all the counts.
            self._snapshots[self._minute] = self._snapshot()
            for missed in range(max(self._minute, minute - HOUR_MINUTES) + 1, minute):
                self._snapshots[missed] = self._snapshots[self._minute]
            self._minute = minute
            self._snapshots = {at: one for at, one in self._snapshots.items() if at >= minute - HOUR_MINUTES}
        if now_ms - self._samples[-1].at_ms >= SAMPLE_MS:
            self._sample(now_ms)

    def series(self, minutes: int = HOUR_MINUTES) -> Series:
        """Return the last `minutes` minutes, including the current one."""
        now_ms = self._now_ms()
        now, last = self._snapshot(), max(now_ms // MINUTE_MS, self._minute)
        first = last - minutes + 1
        ends = [
            now if minute == last else self._snapshots.get(minute) for minute in range(first - 1, last + 1)
        ]
        steps = list(zip(ends, ends[1:], strict=False))
        return Series(
            now_ms,
            first * MINUTE_MS,
            tuple(_step(a.total.submitted, b.total.submitted) if a and b else UNKNOWN for a, b in steps),
            tuple(
                _step(a.total.completed, b.total.completed) if a and b else self._metered(first + place)
                for place, (a, b) in enumerate(steps)
            ),
            tuple(_step(a.total.failed, b.total.failed) if a and b else UNKNOWN for a, b in steps),
            tuple(b.tiers[2] if b else UNKNOWN for _, b in steps),
            tuple(b.tiers[1] if b else UNKNOWN for _, b in steps),
            tuple(b.tiers[0] if b else UNKNOWN for _, b in steps),
            self._latency(now, last),
        )

    def rates(self) -> dict[str, tuple[int, int]]:
        """Return queue -> (submitted, finished) per minute, extrapolated during the first minute."""
        oldest, latest = self._samples[0], self._samples[-1]
        passed_ms = latest.at_ms - oldest.at_ms
        if passed_ms < SAMPLED_MS_MIN:
            return {}
        found = {}
        for queue, (submitted, ended) in latest.queues.items():
            submitted_before, ended_before = oldest.queues.get(queue, (0, 0))
            found[queue] = (
                _per_minute(submitted - submitted_before, passed_ms),
                _per_minute(ended - ended_before, passed_ms),
            )
        return found

    def _metered(self, minute: int) -> int:
        return self._state.meter.get(minute, MinuteCounts()).completed

    def _latency(self, now: _Snapshot, last: int) -> Latency:
        known = [minute for minute in self._snapshots if minute >= last - WINDOW_MINUTES]
        before = self._snapshots[min(known)] if known else now
        waits = _difference(before.total.waits, now.total.waits)
        runs = _difference(before.total.runs, now.total.runs)
        return Latency(
            WINDOW_MINUTES * MINUTE_MS,
            percentile(waits, 50),
            percentile(waits, 99),
            percentile(runs, 50),
            percentile(runs, 99),
        )

    def _snapshot(self) -> _Snapshot:
        low, normal, high = self._state.tiers
        return _Snapshot(self._counters.total(), (low, normal, high))

    def _sample(self, now_ms: int) -> None:
        kinds = len(self._state.kinds)
        queues = self._counters.by_queue() if kinds <= KINDS_ON_DEMAND_MAX else {}
        self._samples.append(_Sample(now_ms, queues))


def percentile(counts: Sequence[int], percent: int) -> int:
    """Interpolate a percentile in milliseconds from TASK_BOUNDS_MS buckets; UNKNOWN if they are empty."""
    rank = sum(counts) * percent / 100
    if not rank:
        return UNKNOWN
    below, floor = 0, 0
    for bound, count in zip(TASK_BOUNDS_MS, counts, strict=False):
        if count and below + count >= rank:
            return round(floor + (bound - floor) * (rank - below) / count)
        below, floor = below + count, bound
    return TASK_BOUNDS_MS[-1]


def _difference(before: Sequence[int], after: Sequence[int]) -> list[int]:
    return [late - early for early, late in zip(before, after, strict=True)]


def _step(before: int, after: int) -> int:
    """Clamp at zero, because deletes and retries can make a derived counter dip."""
    return max(after - before, 0)


def _per_minute(count: int, passed_ms: int) -> int:
    return round(max(count, 0) * MINUTE_MS / passed_ms)
