"""Answers requests for series, timings and releases. Each reads at most one ring."""

from collections.abc import Callable, Container

from tq.broker.backend import HandlerTable
from tq.broker.engine.component import Component
from tq.broker.engine.reporting.history.activity import Activity, Depths, Outcomes, Tally
from tq.broker.engine.reporting.history.durations import UNKNOWN
from tq.broker.engine.reporting.history.recorder import HistoryRecorder
from tq.broker.engine.reporting.history.rings import HOUR, Ring, ring_for
from tq.broker.engine.reporting.slices import Job, SliceRunner
from tq.broker.machine.finalize import MINUTE_MS
from tq.broker.machine.state import MachineState, MinuteCounts
from tq.messages import (
    GetSeries,
    GetTimings,
    Latency,
    ListReleases,
    Releases,
    ReleaseView,
    Series,
    Timings,
    TypeTimings,
)

LATENCY_MINUTES = 5
"""How many of the latest minutes the latency covers, in a series of up to an hour."""
SLICE_TYPES = 100
"""Task types that are merged in one slice: about a millisecond."""
SUSPECT_FAILURES_MIN, SUSPECT_RATE_MIN = 3, 0.05
SUSPECT_FACTOR = 2
"""How many times as often as the other workers a release must fail, or succeed less, to be suspect.

The second test keeps an outage, which fails most attempts everywhere, from hiding it.
"""
_NO_DEPTHS = (UNKNOWN, UNKNOWN, UNKNOWN)


class HistoryReports(Component):
    def __init__(self, state: MachineState, recorder: HistoryRecorder, now_ms: Callable[[], int]) -> None:
        """Create the reports. `now_ms` returns the time that a new log entry would get."""
        self._state = state
        self._recorder = recorder
        self._entry_clock = now_ms
        self._slices = SliceRunner()

    def handlers(self) -> HandlerTable:
        return {
            GetSeries: lambda peer, request, on_reply: on_reply(self.series(*request)),
            GetTimings: lambda peer, request, on_reply: self._slices.run(self._timings(*request), on_reply),
            ListReleases: lambda peer, request, on_reply: on_reply(self.releases(*request)),
        }

    def series(self, minutes: int, task_type: str = "") -> Series:
        """Return the throughput and run times of the last `minutes`, in whole intervals up to the current
        one.
        """
        ring, now_ms = ring_for(minutes), self._now_ms()
        starts = _step_starts(ring, now_ms - minutes * MINUTE_MS + ring.step_ms, now_ms)
        steps = [self._read_or_idle(ring, start_ms, (task_type,)) for start_ms in starts]
        tallies = [_tally(step, task_type) if step else None for step in steps]
        overall = [None if task_type else step for step in steps]
        low, normal, high = zip(*self._depths(ring, overall), strict=True)
        if ring is HOUR:
            window_ms, (_, window, _) = LATENCY_MINUTES * MINUTE_MS, self._window(LATENCY_MINUTES)
            recent = [self._recorder.read(ring, start_ms, (task_type,)) for start_ms in window]
        else:
            recent, window_ms = steps, minutes * MINUTE_MS
        return Series(
            now_ms,
            starts[0],
            tuple(step.submitted if step else UNKNOWN for step in overall),
            tuple(
                tally.completed if tally else UNKNOWN if task_type else self._metered(ring, start_ms)
                for start_ms, tally in zip(starts, tallies, strict=True)
            ),
            tuple(tally.failed + tally.passed_on if tally else UNKNOWN for tally in tallies),
            high,
            normal,
            low,
            _latency(recent, task_type, window_ms),
            ring.step_ms,
            tuple(tally.runs.percentile_ms(50) if tally else UNKNOWN for tally in tallies),
            tuple(tally.runs.percentile_ms(99) if tally else UNKNOWN for tally in tallies),
            tuple(deploy for deploy in self._recorder.deploys.deploys if deploy.at_ms >= starts[0]),
        )

    def _read_or_idle(self, ring: Ring, start_ms: int, task_types: Container[str]) -> Activity | None:
        """Return a step's activity, or None if the step is before the history begins."""
        step = self._recorder.read(ring, start_ms, task_types)
        if step is None and start_ms >= ring.step_start_ms(min(self._recorder.since_ms, self._now_ms())):
            return Activity(start_ms, _NO_DEPTHS)
        return step

    def _depths(self, ring: Ring, steps: list[Activity | None]) -> list[Depths]:
        """Return the queue depths of each step.

        An idle step has the depths with which the next one began. Long steps show their peak.
        """
        found: list[Depths] = []
        following: Depths = tuple(self._state.tiers)
        for step in reversed(steps):
            if step is None:
                found.append(_NO_DEPTHS)
            elif step.first_depths == _NO_DEPTHS:
                found.append(following)
            else:
                found.append(step.last_depths if ring is HOUR else step.peak_depths)
                following = step.first_depths
        return found[::-1]

    def _metered(self, ring: Ring, start_ms: int) -> int:
        """Return one minute's completions as the state machine has counted them, or UNKNOWN for longer steps.

        The machine counts the last hour's completions itself, as it did in earlier releases.
        """
        return (
            self._state.meter.get(start_ms // MINUTE_MS, MinuteCounts()).completed
            if ring is HOUR
            else UNKNOWN
        )

    def _timings(self, minutes: int) -> Job[Timings]:
        ring, starts, window_ms = self._window(minutes)
        merged, work = Activity(0), 0
        for start_ms in starts:
            if (step := self._recorder.read(ring, start_ms)) is not None:
                merged.merge(step)
                work += len(step.types)
            if work >= SLICE_TYPES:
                work = 0
                yield
        merged.keep_busiest()
        types = [
            _type_timings(task_type, tally)
            for task_type, tally in merged.types.items()
            if tally.runs or tally.interrupted_ms or tally.size
        ]
        return Timings(tuple(sorted(types, key=lambda one: (-one.total_ms, one.task_type))), window_ms)

    def releases(self, minutes: int) -> Releases:
        ring, starts, window_ms = self._window(minutes)
        merged, log, now_ms = Activity(0), self._recorder.deploys, self._now_ms()
        for start_ms in starts if log.releases else ():
            if (step := self._recorder.read(ring, start_ms, ())) is not None:
                merged.merge(step)
        everything = Outcomes()
        for outcomes in merged.releases.values():
            everything.add(outcomes.completed, outcomes.failed)
        views = []
        for label, release in reversed(log.releases.items()):
            own = merged.of_release(label)
            others = Outcomes(everything.completed - own.completed, everything.failed - own.failed)
            if release.is_running or release.changed_ms >= starts[0]:
                views.append(
                    ReleaseView(
                        label,
                        self._recorder.count_workers(label),
                        own.completed,
                        own.failed,
                        _is_suspect(own, others),
                        release.first_seen_ms,
                        now_ms if release.is_running else release.changed_ms,
                    )
                )
        deploys = tuple(deploy for deploy in log.deploys if deploy.at_ms >= starts[0])
        return Releases(tuple(views), deploys, window_ms, everything.completed, everything.failed)

    def steps(self, minutes: int, task_types: Container[str] | None = None) -> list[Activity]:
        """Return the steps of the last `minutes` in which something happened. See `Activity.unpack`."""
        ring, starts, _ = self._window(minutes)
        return [step for start_ms in starts if (step := self._recorder.read(ring, start_ms, task_types))]

    def _window(self, minutes: int) -> tuple[Ring, range, int]:
        """Return the ring and the intervals that cover `minutes`, and the time that they really cover.

        That is up to one interval more, or all the history.
        """
        ring, now_ms = ring_for(minutes), self._now_ms()
        starts = _step_starts(ring, now_ms - minutes * MINUTE_MS, now_ms)
        return ring, starts, max(now_ms - max(starts[0], self._recorder.since_ms), 0)

    def _now_ms(self) -> int:
        return max(self._entry_clock(), self._state.clock_ms)


def _step_starts(ring: Ring, from_ms: int, now_ms: int) -> range:
    return range(ring.step_start_ms(max(min(from_ms, now_ms), 0)), now_ms + 1, ring.step_ms)


def _tally(step: Activity, task_type: str) -> Tally:
    return step.types.get(task_type, Tally()) if task_type else step.total


def _latency(steps: list[Activity | None], task_type: str, window_ms: int) -> Latency:
    merged = Activity(0)
    for step in filter(None, steps):
        merged.merge(step)
    waits = [UNKNOWN if task_type else merged.waits.percentile_ms(percent) for percent in (50, 99)]
    return Latency(window_ms, *waits, *map(_tally(merged, task_type).runs.percentile_ms, (50, 99)))


def _type_timings(task_type: str, tally: Tally) -> TypeTimings:
    runs = tally.runs
    return TypeTimings(
        task_type,
        tally.completed,
        tally.failed,
        tally.dead_lettered,
        tally.total_ms,
        runs.mean_ms(),
        runs.percentile_ms(50),
        runs.percentile_ms(99),
    )


def _is_suspect(own: Outcomes, others: Outcomes) -> bool:
    if own.failed < SUSPECT_FAILURES_MIN or not others.completed:
        return False
    rate, usual = (one.failed / (one.completed + one.failed) for one in (own, others))
    return rate >= SUSPECT_RATE_MIN and (
        rate >= SUSPECT_FACTOR * usual or 1 - usual >= SUSPECT_FACTOR * (1 - rate)
    )
