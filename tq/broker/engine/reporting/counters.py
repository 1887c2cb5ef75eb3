"""Task counters and histograms for metrics.

Applying an entry only increments integers. Values that follow from the machine's own counts, such as
submitted and pending tasks, are derived on demand.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from tq.broker.engine.reporting.statistics import oldest_age_ms
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.metrics.samples import TASK_BOUNDS_MS, BackendSamples, Histogram, Labels
from tq.task import COMPLETED, DEAD_LETTER, ENDED_STATES, PENDING, RETRYING, STATUS_OF_STATE

SUBMITTED = "submitted"
SLOW_MS = 10_000
"""Tasks that run longer are logged as slow."""
_LIVE = slice(1, COMPLETED)


class _KindCounters:
    """ended: tasks per final state. failed: attempts that were retried. runs: shared per metric label."""

    __slots__ = ("ended", "failed", "label", "runs")

    def __init__(self, label: str, runs: Histogram) -> None:
        self.label = label
        self.ended = [0] * (max(ENDED_STATES) + 1)
        self.failed = 0
        self.runs = runs


class CounterTotals(NamedTuple):
    """Totals since start. A manual retry counts as submitted; waits and runs are histogram buckets."""

    submitted: int
    completed: int
    failed: int
    waits: list[int]
    runs: list[int]


class TaskCounters:
    def __init__(self, state: MachineState) -> None:
        self._state = state
        self._begin()

    def _begin(self) -> None:
        self._type_labels, self._queue_labels = Labels(), Labels()
        self._runs: dict[str, Histogram] = {}
        self._waits: dict[str, Histogram] = {}
        self._by_kind: dict[int, _KindCounters] = {}
        self._waits_by_kind: dict[int, Histogram] = {}
        self._live_before: Counter[str] = Counter()
        self._live_before_by_kind: dict[int, int] = {}

    def finish_replay(self) -> None:
        """Reset the counters, so that restored and replayed tasks are not counted."""
        self._begin()
        for kind in self._state.kinds.values():
            live = sum(kind.counts[_LIVE])
            self._live_before[self._type_labels.of(kind.task_type)] += live
            self._live_before_by_kind[kind.number] = live

    def record(self, outcome: ApplyResult) -> list[LiveTask]:
        """Count an entry, and return its dead-lettered and slow tasks for logging."""
        if outcome.leased:
            self._count_waits(outcome.leased)
        notable = self._count_ends(outcome) if outcome.ended else []
        for task, attempt in outcome.attempts:
            counters = self._counters_for(task.policy.kind)
            counters.runs.observe(attempt.ended_ms - attempt.started_ms)
            counters.failed += task.state == RETRYING
        return notable

    # An entry's tasks mostly share a kind and a duration, so these loops cache the last look-up.

    def _count_waits(self, leased: list[tuple[ReadyQueue, int]]) -> None:
        last: ReadyQueue | None = None
        last_ms = -1
        for kind, ms in leased:
            if kind is not last:
                last, waits = kind, self._waits_of(kind)
            if ms != last_ms:
                last_ms, bucket = ms, bisect_left(TASK_BOUNDS_MS, ms)
            waits.counts[bucket] += 1
            waits.total += ms

    def _count_ends(self, outcome: ApplyResult) -> list[LiveTask]:
        notable: list[LiveTask] = []
        archived = outcome.archived
        last: ReadyQueue | None = None
        last_ms = -1
        for task in outcome.ended:
            kind, end = task.policy.kind, task.state
            if kind is not last:
                last, counters = kind, self._counters_for(kind)
                runs = counters.runs
            counters.ended[end] += 1
            # Successful attempts are timed from the record; the others are in `attempts`.
            if end == COMPLETED:
                record = archived.get(task.task_id)
                if record is None:
                    continue
                ms = record.ended_ms - record.started_ms
                if ms != last_ms:
                    last_ms, bucket = ms, bisect_left(TASK_BOUNDS_MS, ms)
                runs.counts[bucket] += 1
                runs.total += ms
                if ms > SLOW_MS:
                    notable.append(task)
            elif end == DEAD_LETTER:
                notable.append(task)
        return notable

    def measures(self, *, now_ms: int, workers: int, commits: Histogram) -> BackendSamples:
        """Collect all metrics, in time proportional to the number of kinds. now_ms: the entry clock."""
        pending: Counter[str] = Counter()
        oldest: dict[str, int] = {}
        live: Counter[str] = Counter()
        for kind in self._state.kinds.values():
            queue = self._queue_labels.of(kind.queue)
            waiting = kind.counts[PENDING]
            pending[queue] += waiting
            oldest[queue] = max(oldest.get(queue, 0), oldest_age_ms(kind, now_ms) if waiting else 0)
            live[self._type_labels.of(kind.task_type)] += sum(kind.counts[_LIVE])
        totals = self._state.totals
        low, normal, high = self._state.tiers
        return BackendSamples(
            transitions=self._status_counts(live),
            stored={word: totals[state] for state, word in STATUS_OF_STATE.items()},
            depths={"high": high, "normal": normal, "low": low},
            pending=pending,
            oldest_pending_ms=oldest,
            workers=workers,
            runs=self._runs,
            waits=self._waits,
            commits=commits,
            cluster_version=self._state.version,
        )

    def total(self) -> CounterTotals:
        """Sum the counters of all kinds."""
        ended, failed = [0] * (max(ENDED_STATES) + 1), 0
        for counters in self._by_kind.values():
            failed += counters.failed
            for end in ENDED_STATES:
                ended[end] += counters.ended[end]
        live = sum(self._state.totals[_LIVE]) - sum(self._live_before_by_kind.values())
        return CounterTotals(
            submitted=live + sum(ended),
            completed=ended[COMPLETED],
            failed=failed + ended[DEAD_LETTER],
            waits=_sum(self._waits.values()),
            runs=_sum(self._runs.values()),
        )

    def by_queue(self) -> dict[str, tuple[int, int]]:
        """Return queue -> (submitted, finished) since start."""
        found: dict[str, tuple[int, int]] = {}
        for kind in self._state.kinds.values():
            counters = self._by_kind.get(kind.number)
            ended = sum(counters.ended) if counters is not None else 0
            came = sum(kind.counts[_LIVE]) + ended - self._live_before_by_kind.get(kind.number, 0)
            came_before, ended_before = found.get(kind.queue, (0, 0))
            found[kind.queue] = (came_before + came, ended_before + ended)
        return found

    def _status_counts(self, live: Counter[str]) -> dict[tuple[str, str], int]:
        """Count by (status, label). Submitted = live + finished - live at start."""
        came: Counter[tuple[str, str]] = Counter()
        for label, count in live.items():
            came[SUBMITTED, label] = count - self._live_before[label]
            # Export zeros, because Prometheus's increase() misses the first sample of a series.
            for state in (RETRYING, *ENDED_STATES):
                came[STATUS_OF_STATE[state], label] = 0
        for counters in self._by_kind.values():
            label = counters.label
            came[SUBMITTED, label] += sum(counters.ended)
            came[STATUS_OF_STATE[RETRYING], label] += counters.failed
            for end in ENDED_STATES:
                came[STATUS_OF_STATE[end], label] += counters.ended[end]
        return came

    def _counters_for(self, kind: ReadyQueue) -> _KindCounters:
        found = self._by_kind.get(kind.number)
        if found is None:
            label = self._type_labels.of(kind.task_type)
            runs = self._runs.setdefault(label, Histogram(TASK_BOUNDS_MS))
            found = self._by_kind[kind.number] = _KindCounters(label, runs)
        return found

    def _waits_of(self, kind: ReadyQueue) -> Histogram:
        found = self._waits_by_kind.get(kind.number)
        if found is None:
            label = self._queue_labels.of(kind.queue)
            found = self._waits_by_kind[kind.number] = self._waits.setdefault(
                label, Histogram(TASK_BOUNDS_MS)
            )
        return found


def _sum(histograms: Iterable[Histogram]) -> list[int]:
    return [sum(counts) for counts in zip(*(one.counts for one in histograms), strict=True)] or [0] * (
        len(TASK_BOUNDS_MS) + 1
    )
