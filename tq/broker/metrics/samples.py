"""Raw measurements, cheap to update. `families` gives them names, units and labels.

A histogram has one writer, possibly on another thread. Readers copy its counts to get a consistent view.
"""

from bisect import bisect_left
from collections.abc import Mapping
from typing import NamedTuple

LABELS_MAX = 100
"""The most values of a label, in case task types or queue names are generated from data."""
OTHER = "other"
"""The label all further names share."""

_SECOND_MS = 1_000
TASK_BOUNDS_MS = tuple(
    int(seconds * _SECOND_MS) for seconds in (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10, 30, 60, 300, 1800)
)
"""The histogram bounds of task times. They are few, because each adds a time series per label."""
_MICRO_NS = 1_000
DISK_BOUNDS_NS = tuple(
    micros * _MICRO_NS
    for micros in (100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000)
)
"""The histogram bounds of sync times, from a good flash disk to one in trouble."""


class Histogram:
    """Counts observations in buckets with fixed bounds.

    `counts` has one non-cumulative bucket per upper bound, and one for larger values.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[int, ...]) -> None:
        """Create an empty histogram. bounds: rising, in the unit of the values."""
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0

    def observe(self, value: int, count: int = 1) -> None:
        self.counts[bisect_left(self.bounds, value)] += count
        self.total += value * count

    def plus(self, other: Histogram) -> Histogram:
        """Return the sum of two histograms with the same bounds."""
        both = Histogram(self.bounds)
        both.counts = [mine + theirs for mine, theirs in zip(self.counts, other.counts, strict=True)]
        both.total = self.total + other.total
        return both


class Labels:
    """Gives the first `LABELS_MAX` names their own label, and OTHER to the rest."""

    def __init__(self) -> None:
        self._own: set[str] = set()

    def of(self, name: str) -> str:
        if name in self._own:
            return name
        if len(self._own) >= LABELS_MAX:
            return OTHER
        self._own.add(name)
        return name

    def has_room_for(self, name: str) -> bool:
        return name in self._own or len(self._own) < LABELS_MAX


class ScheduleSamples(NamedTuple):
    """Schedules by state, and the due times that this node has handled. Names are never labels."""

    counts: dict[str, int]
    submitted: int
    skipped: int


class PrimitiveSamples(NamedTuple):
    """Metrics of the key-value store and of topics. Keys and topic names are never labels."""

    keys: int
    fields: int
    value_bytes: int
    watches: int
    skipped_changes: int
    subscriptions: int
    delivered_messages: int
    dropped_messages: int


class FlowSamples(NamedTuple):
    """Metrics of flow control. Limit names and keys are never labels."""

    keys: int
    pending: int
    overrides: int
    collapsed: int
    closed: dict[str, int]


class QuotaSamples(NamedTuple):
    """The tasks that count towards `max_waiting`, and the namespace's quotas, where 0 is none."""

    waiting: int
    max_waiting: int
    submits_per_s: float
    max_connections: int


class BackendSamples(NamedTuple):
    """One namespace's metrics. Counters start with the process, and labels are already capped.

    transitions: (REST status or `submitted`, task type) -> tasks that reached it.
    stored: status -> tasks. depths: priority tier -> pending tasks.
    pending, demand, oldest_pending_ms, oldest_startable_ms: by queue.
    runs: attempt durations by task type (ms). waits: queue waits by queue (ms). commits: latency (ns).
    connections: those that count towards `max_connections` on this node.
    parked, exhausted: by task type. submitted: new tasks, without manual retries.
    """

    transitions: Mapping[tuple[str, str], int]
    stored: Mapping[str, int]
    depths: Mapping[str, int]
    pending: Mapping[str, int]
    oldest_pending_ms: Mapping[str, int]
    oldest_startable_ms: Mapping[str, int]
    workers: int
    runs: Mapping[str, Histogram]
    waits: Mapping[str, Histogram]
    commits: Histogram
    cluster_version: int = 0
    primitives: PrimitiveSamples | None = None
    schedules: ScheduleSamples | None = None
    flow: FlowSamples | None = None
    lease_limit: float | None = None
    quotas: QuotaSamples | None = None
    connections: int = 0
    parked: Mapping[str, int] | None = None
    submitted: int = 0
    demand: Mapping[str, int] | None = None
    exhausted: Mapping[str, int] | None = None


class LogSamples(NamedTuple):
    """A log's metrics. `term` is 0 when standalone, `follower_lag` is in entries, and `syncs` in ns."""

    term: int
    is_leader: bool
    commit_index: int
    follower_lag: Mapping[str, int]
    syncs: Histogram
    diverged_peers: int = 0


class StoreSamples(NamedTuple):
    """The StackDuck backend's metrics: availability by store, buffered work, and repairs by kind."""

    up: Mapping[str, bool]
    outages: Mapping[str, int]
    in_memory: int
    pending_writes: int
    events: Mapping[str, int]


class WriteProgress(NamedTuple):
    """How the store and the journal keep up with their writers. The times are totals."""

    backlog_bytes: int = 0
    """The rows that wait for the store."""
    stored_bytes: int = 0
    behind_s: float = 0.0
    """How long large writes have waited for the store; see `Backpressure`."""
    journal_stalled_s: float = 0.0
    store_stalled_s: float = 0.0
    store_job: int | None = None
    """The store's job in progress; see `DiskThread.running_job`."""


class HealthSamples(NamedTuple):
    """A node's disk and clock. `clock_error_ms` is how far the machine's clock is ahead of log time."""

    sync_wait_s: float
    is_disk_slow: bool
    is_corrupt: bool
    clock_error_ms: int
    read_errors: int = 0
    writes: WriteProgress = WriteProgress()


class BackupSamples(NamedTuple):
    """Scheduled backups. `newest_ms` is the Unix time at which the newest one started, or 0.

    It is None on a node that leaves a continuous backup to the leader. Only such a backup has a `lag_s`.
    """

    newest_ms: int | None
    interval_ms: int
    failures: int
    lag_s: float | None = None
    log_interval_s: float = 0.0
    conflicts: int = 0


def no_time() -> int:
    """A clock for callers that do not measure durations."""
    return 0
