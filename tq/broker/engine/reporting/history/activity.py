"""What happened in one interval of log time, and the row of bounded size that it is saved as."""

from collections.abc import Container

import msgpack

from tq.broker.engine.reporting.history.durations import Durations
from tq.broker.metrics.samples import LABELS_MAX, OTHER
from tq.model.limits import RELEASES_MAX

ROW_BYTES_MAX = 32 * 1024
COUNTED_TYPES_MAX = 1_000
"""The most task types that are counted separately, before the busiest are chosen for a stored row."""

type Depths = tuple[int, ...]
"""Pending tasks of low, normal and high priority."""


class Tally:
    """The outcomes of some tasks.

    failed: attempts that raised, timed out or lost their worker.
    passed_on: the dead letters that no attempt of their own caused.
    runs: the times of the runs that were not interrupted. interrupted_ms: the sum of the others.
    """

    __slots__ = ("completed", "dead_lettered", "failed", "interrupted_ms", "passed_on", "runs")

    def __init__(self) -> None:
        self.completed = self.failed = self.dead_lettered = self.passed_on = self.interrupted_ms = 0
        self.runs = Durations()

    @property
    def size(self) -> int:
        return self.completed + self.failed + self.passed_on

    @property
    def total_ms(self) -> int:
        return self.runs.total_ms + self.interrupted_ms

    def merge(self, other: Tally) -> None:
        self.completed += other.completed
        self.failed += other.failed
        self.dead_lettered += other.dead_lettered
        self.passed_on += other.passed_on
        self.interrupted_ms += other.interrupted_ms
        self.runs.merge(other.runs)

    def pack(self) -> bytes:
        counts = (self.completed, self.failed, self.dead_lettered, self.passed_on)
        row: bytes = msgpack.packb((*counts, self.runs.record(), self.interrupted_ms))
        return row

    @classmethod
    def unpack(cls, row: bytes) -> Tally:
        tally = cls()
        *counts, runs, tally.interrupted_ms = msgpack.unpackb(row)
        tally.completed, tally.failed, tally.dead_lettered, tally.passed_on = counts
        tally.runs = Durations(*runs)
        return tally


class Outcomes:
    """The attempts of one worker or release that completed and that failed."""

    __slots__ = ("completed", "failed")

    def __init__(self, completed: int = 0, failed: int = 0) -> None:
        self.completed = completed
        self.failed = failed

    def add(self, completed: int, failed: int) -> None:
        self.completed += completed
        self.failed += failed


class Activity:
    """The task counts and durations of one interval of the history.

    total: the sum of `types`.
    first_depths, last_depths, peak_depths: at its start, at its end, and the highest that were sampled.
    """

    def __init__(self, start_ms: int, depths: Depths = (0, 0, 0)) -> None:
        self.start_ms = start_ms
        self.submitted = 0
        self.first_depths = self.last_depths = self.peak_depths = depths
        self.waits = Durations()
        self.total = Tally()
        self.types: dict[str, Tally] = {}
        self.releases: dict[str, Outcomes] = {}

    @property
    def is_empty(self) -> bool:
        return not (self.submitted or self.types or self.waits) and self.first_depths == self.last_depths

    def of_type(self, task_type: str) -> Tally:
        if task_type not in self.types and len(self.types) >= COUNTED_TYPES_MAX:
            task_type = OTHER
        return self.types.get(task_type) or self.types.setdefault(task_type, Tally())

    def of_release(self, release: str) -> Outcomes:
        return self.releases.get(release) or self.releases.setdefault(release, Outcomes())

    def set_depths(self, depths: Depths) -> None:
        self.last_depths = depths
        if sum(depths) > sum(self.peak_depths):
            self.peak_depths = depths

    def merge(self, later: Activity) -> None:
        self.submitted += later.submitted
        self.set_depths(later.peak_depths)
        self.set_depths(later.last_depths)
        self.waits.merge(later.waits)
        self.total.merge(later.total)
        for task_type, tally in later.types.items():
            self.types.setdefault(task_type, Tally()).merge(tally)
        for release, outcomes in later.releases.items():
            self.of_release(release).add(outcomes.completed, outcomes.failed)

    def keep_busiest(self, count: int = LABELS_MAX) -> None:
        """Merge all task types but the `count` busiest into OTHER."""
        named = sorted(self.types.keys() - {OTHER}, key=lambda name: (-self.types[name].size, name))
        for name in named[count:]:
            self.types.setdefault(OTHER, Tally()).merge(self.types.pop(name))

    def pack(self) -> bytes:
        """Return at most ROW_BYTES_MAX bytes, after merging as many task types into OTHER as that takes."""
        self.keep_busiest()
        newest = list(self.releases.items())[-RELEASES_MAX - 1 :]
        releases = {release: (one.completed, one.failed) for release, one in newest}
        depths = (self.first_depths, self.last_depths, self.peak_depths)
        head = (self.start_ms, self.submitted, depths, self.waits.record(), self.total.pack(), releases)
        while True:
            # Each type is packed apart, so that a reader decodes only those that it needs.
            row: bytes = msgpack.packb((*head, {name: tally.pack() for name, tally in self.types.items()}))
            if len(row) <= ROW_BYTES_MAX or self.types.keys() <= {OTHER}:
                return row
            self.keep_busiest((len(self.types) - 1) * 3 // 4)

    @classmethod
    def unpack(cls, row: bytes, task_types: Container[str] | None = None) -> Activity:
        """Decode a row. task_types: leave out the others. None reads all."""
        start_ms, submitted, depths, waits, total, releases, types = msgpack.unpackb(row, use_list=False)[:7]
        activity = cls(start_ms)
        activity.submitted = submitted
        activity.first_depths, activity.last_depths, activity.peak_depths = depths
        activity.waits, activity.total = Durations(*waits), Tally.unpack(total)
        activity.releases = {release: Outcomes(*counts) for release, counts in releases.items()}
        activity.types = {
            name: Tally.unpack(tally)
            for name, tally in types.items()
            if task_types is None or name in task_types
        }
        return activity
