"""Decides how many of a worker's slots one task type may hold. It does no I/O; the broker applies the limits.

1. A type gets SLOTS_MIN slots until one of its tasks has ended, because a task may allocate memory late.
2. It then gets as many as there is memory for, going by the peak that its first tasks reached.
   They may have reached it one at a time, so each is charged with all of it.
3. Long tasks share their executor's slots, and leave one more to the tasks of other types.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from tq.model.limits import CAPACITY_MAX, NAMES_MAX
from tq.model.task import OTHER_TYPES
from tq.worker.worker_options import SLOTS_MIN

LONG_RUN_MS = 1_000
"""The run time from which a task counts as long. A task of another type can wait for shorter ones."""
TASK_BYTES_MIN = 2 * 1024**2
"""The least memory per task that counts. Less is within the noise of the measurement."""
REMEASURE_MS_MIN = 2_000
"""The least time between two estimates of a task type's memory.

The first may include an import, so later ones correct it.
"""


class MemoryUse(NamedTuple):
    """One measurement of memory.

    own_peak_bytes: the most that this process is known to have used since the previous measurement.
    spare_bytes: what the tightest limit leaves, less a reserve. Unlike `own_bytes`, it shows subprocesses.
    """

    own_bytes: int
    own_peak_bytes: int
    spare_bytes: int


class Run(NamedTuple):
    """A running task. is_warm: it is a durable task that keeps its slot while it waits."""

    task_type: str
    executor: str
    run_ms: int
    is_warm: bool = False


class ExecutorSlots(NamedTuple):
    """The slots that an executor's controller has chosen, and the most that the executor may have."""

    slots: int
    ceiling: int


class _Window:
    """The lowest and highest memory use during a period in which the tasks of one type ran."""

    def __init__(self, before: MemoryUse, now: MemoryUse, now_ms: int) -> None:
        self.began_ms = now_ms
        self.running_max = SLOTS_MIN
        # Other programs change the spare memory too, so its baseline must not be from an idle time.
        self._peak = self._low = before.own_bytes, -now.spare_bytes

    def add(self, use: MemoryUse, running: int) -> None:
        self.running_max = max(self.running_max, running)
        self._peak = max(self._peak[0], use.own_peak_bytes), max(self._peak[1], -use.spare_bytes)
        self._low = min(self._low[0], use.own_bytes), min(self._low[1], -use.spare_bytes)

    @property
    def swing_bytes(self) -> int:
        """The most that a task which began and ended within the window can have allocated."""
        return max(peak - low for peak, low in zip(self._peak, self._low, strict=True))


class TypeLimits:
    """Limits the running tasks of each type, by run time and memory.

    Call `review` about ten times a second while tasks run, and as soon as `has_news` is true.
    """

    def __init__(self, last_run_ms: Mapping[str, int], memory: MemoryUse, *, has_several_types: bool) -> None:
        """Start without limits.

        last_run_ms: by task type, how long its last attempt took. The caller keeps it up to date.
        """
        self._last_run_ms = last_run_ms
        self._memory = memory
        self._has_several_types = has_several_types
        self._task_bytes: dict[str, int] = {}
        """The estimated peak memory of one task, for each task type of which one has ended."""
        self._windows: dict[str, _Window] = {}
        self._warm_types: set[str] = set()
        """The task types that have had warm runs, whose waits count as ends.

        Such a task never counts as long, since a warm run gives up its slot when it is needed.
        """
        self._ended_types = 0
        self.is_memory_bound = False
        """Whether memory has ever limited a type."""
        self._executors: dict[str, str] = {}
        self._running: Counter[str] = Counter()
        self._long: dict[str, dict[str, int]] = {}
        """How many tasks of each long-running type are running, by executor."""

    @property
    def has_news(self) -> bool:
        """Whether the first task of some type has ended since the last review."""
        return len(self._last_run_ms) != self._ended_types

    def has_ended(self, task_type: str) -> bool:
        return task_type in self._task_bytes

    def review(self, runs: Iterable[Run], memory: MemoryUse, now_ms: int) -> None:
        self._running = Counter()
        slow = Counter[str]()
        for run in runs:
            self._running[run.task_type] += 1
            slow[run.task_type] += run.run_ms >= LONG_RUN_MS
            self._executors[run.task_type] = run.executor
            if run.is_warm:
                self._warm_types.add(run.task_type)
        self._long = {}
        for name, executor in self._executors.items():
            count = self._running[name]
            is_long = 2 * slow[name] >= count > 0 or self._last_run_ms.get(name, 0) >= LONG_RUN_MS
            if is_long and self._has_several_types and name not in self._warm_types:
                self._long.setdefault(executor, {})[name] = count
        self._measure(memory, now_ms)

    def is_long(self, executor: str, task_type: str) -> bool:
        return task_type in self._long.get(executor, ())

    def leaves_room(self, executor: str, slots: int) -> bool:
        """Whether long tasks hold most of these slots, so that the executor needs one more for others."""
        return 2 * sum(self._long.get(executor, {}).values()) > slots

    def find(self, executors: Mapping[str, ExecutorSlots], capacity: int, spare_bytes: int) -> dict[str, int]:
        """Return the most tasks of each type that this worker may run, as `SetCapacity.type_limits`.

        spare_bytes: the memory for all tasks of this worker.
        """
        if capacity <= SLOTS_MIN:
            return {}
        limits = dict.fromkeys(self._task_bytes, CAPACITY_MAX)
        unclaimed_bytes = spare_bytes - sum(self._task_bytes.get(t, 0) * n for t, n in self._running.items())
        for name, size in self._task_bytes.items():
            if size and (fitting := self._running[name] + unclaimed_bytes // size) < capacity:
                limits[name] = max(fitting, SLOTS_MIN)
                self.is_memory_bound = True
        for executor, counts in self._long.items():
            slots, ceiling = executors[executor]
            shared = min(slots, ceiling - 1)
            total = sum(counts.values())
            rivals = sum(count > 0 for count in counts.values())
            for name, count in counts.items() if ceiling > SLOTS_MIN else ():
                share = max(shared // (rivals + (not count)), shared - (total - count), 1)
                is_shared = self.leaves_room(executor, slots)
                limits[name] = min(limits.get(name, SLOTS_MIN), share if is_shared else shared)
        if len(limits) < NAMES_MAX:
            return {**limits, OTHER_TYPES: SLOTS_MIN}
        return dict(sorted(limits.items(), key=lambda item: item[1])[:NAMES_MAX])

    def _measure(self, memory: MemoryUse, now_ms: int) -> None:
        has_ended = self._last_run_ms.keys() | self._warm_types
        watched = (has_ended - self._task_bytes.keys()) | {
            t for t in self._running if self._task_bytes.get(t, 1)
        }
        windows, self._windows = self._windows, {}
        for name in watched:
            window = windows.get(name) or _Window(self._memory, memory, now_ms)
            window.add(memory, self._running[name])
            if name not in has_ended:
                self._windows[name] = window
            elif name not in self._task_bytes:
                self._estimate(name, window.swing_bytes)
            elif now_ms - window.began_ms >= max(REMEASURE_MS_MIN, 2 * self._last_run_ms.get(name, 0)):
                self._estimate(name, _corrected(self._task_bytes[name], window, memory))
            else:
                self._windows[name] = window
        self._memory, self._ended_types = memory, len(self._last_run_ms)

    def _estimate(self, task_type: str, size: int) -> None:
        self._task_bytes[task_type] = size if size >= TASK_BYTES_MIN else 0


def _corrected(task_bytes: int, window: _Window, memory: MemoryUse) -> int:
    """Correct the estimate of a task's memory. It is at most halved, since a window can miss a peak.

    Memory that the allocator keeps shows no swing, so a process that has used most of its room keeps it.
    """
    least_bytes = task_bytes // 2 if memory.spare_bytes > memory.own_bytes else task_bytes
    return max(min(task_bytes, window.swing_bytes), window.swing_bytes // window.running_max, least_bytes)
