"""Recognizes the values that a branch emits again after the replay has overtaken it.

A replay can pass a saved step with fewer values than the first run had emitted by then. These *missing*
values stay in the pass. Either a step's function passed them to the code, as through a queue, and they will
not come again, or a branch that keeps its own pace is *late* with them. To tell which, the run does nothing
new for a *grace period*, which lasts while its branches keep emitting missing values at their earlier pace.
This is inferred from the content of values and from the pauses between them.

Afterwards every value is new, with one exception, so that a long series need not be waited out: if the period
ends while a branch is still repeating the last of the earlier values, in order, it may finish that.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from functools import partial
from weakref import WeakKeyDictionary, WeakSet
from zlib import crc32

from tq.app.steps.concurrency.failure_tracker import BranchRunner
from tq.app.streams.references import Reference

GRACE_S_MAX = 3.0
UNKNOWN_PAUSE_MS = 1_000
"""The time between two emitted values that is assumed if no saved step has recorded it.

That applies to the last values of a run, and to those of old steps.
"""
PAUSE_FACTOR, PAUSE_SLACK_MS = 1.5, 50
"""How much slower than in an earlier run a branch may emit and still be waited for: a factor, plus ms."""
STALL_S = 0.02
"""The most time that counts between two calls of `try_end_grace`.

A longer gap means that the process stalled, which has delayed the slow branches too.
"""
SUSPECT_VALUES = 3
"""How many of an earlier run's values a branch must repeat in order, too late to be dropped, for a
warning.
"""
NAMES_MAX = 20
HANDLER, THREAD = 0, 1
"""The ids under which the pauses of the task's function and of threads are saved.

Any other asyncio task has the checksum of its function's name.
"""


class Grace(Enum):
    """The state of the period in which a replay waits for slow branches to repeat an earlier run's values."""

    NOT_BEGUN = auto()
    """The wait has not begun. A missing value is a repeat, unless it was emitted at this position."""
    RUNNING = auto()
    """While the replay waits for slow branches, any missing value that is emitted is a repeat."""
    OVER = auto()
    """After the wait for slow branches, only the next missing value in order is a repeat."""


class LateValues:
    """Tells the values that a slow branch repeats from an earlier run apart from new ones.

    The caller holds the emitter's lock.

    expects_all: the run has come as far as the one that it continues, so a value that is not late is new.
    pauses: the longest time in milliseconds that this run's branches took for a value, by name.
    doubtful_position: that of the last value that was taken for a repeat, although it may have been the next
    of the pass; or -1. The reference that covers this position settles it.
    """

    def __init__(self, handler_id: int, began_s: float | None = None, *, is_replay: bool) -> None:
        self.grace = Grace.NOT_BEGUN if is_replay else Grace.OVER
        self.expects_all = False
        self.pauses: dict[int, int] = {}
        self.doubtful_position = -1
        self._handler_id = handler_id
        # Earlier runs
        self._values: dict[int, bytes] | None = None
        self._sequence: Sequence[bytes] = ()
        self._passed: list[Reference] = []
        self._ahead: Counter[bytes] = Counter()
        """The earlier values that already count as expected, although the replay has not reached their
        step.
        """
        # A value is missing while it is expected more often than it has been emitted.
        self._expected: Counter[bytes] = Counter()
        self._emitted: Counter[bytes] = Counter()
        # A branch repeats a value only as often as a branch of its name can have emitted it.
        self._referenced_by: Counter[tuple[int, bytes]] | None = None
        self._unreferenced: Counter[bytes] = Counter()
        self._emitted_by: Counter[tuple[int, bytes]] = Counter()
        self._late: WeakSet[BranchRunner] = WeakSet()
        self._rest: deque[bytes] = deque()
        """The earlier run's values that this run has not repeated, in order, once it has stopped waiting for
        them.
        """
        self._matched: WeakKeyDictionary[BranchRunner, int] = WeakKeyDictionary()
        self._emitted_s: WeakKeyDictionary[BranchRunner, float] = WeakKeyDictionary()
        self._began_s = _now_s() if began_s is None else began_s
        self._pause_s = self._waited_s = self._silent_s = 0.0
        self._asked_s: float | None = None

    @classmethod
    def deferred(cls, handler_id: int, *, is_replay: bool) -> Callable[[], LateValues]:
        """Return a factory for a `LateValues` that counts time from now, so that it can be built on first
        use.
        """
        return partial(cls, handler_id, _now_s(), is_replay=is_replay)

    @property
    def needs_values(self) -> bool:
        return self._values is None and self.grace is not Grace.OVER

    def set_values(self, referenced: dict[int, bytes], unreferenced: Sequence[bytes]) -> None:
        """Set the values that earlier runs emitted outside steps, in order.

        referenced: those that saved steps refer to, by item number.
        """
        self._values = referenced
        self._sequence = [*referenced.values(), *unreferenced]
        self._unreferenced = Counter(unreferenced)
        self._referenced_by = Counter()
        for reference in self._passed:
            self.expect(reference)

    def expect(self, reference: Reference) -> None:
        """Expect the values that were emitted before a saved step, since the replay has just passed that
        step.
        """
        if self._values is None:
            self._passed.append(reference)
        elif self._values:
            values = Counter(self._values[number] for number in reference.numbers)
            values, self._ahead = values - self._ahead, self._ahead - values
            self._expected.update(values)
            for name, _ in reference.pauses:
                assert self._referenced_by is not None, "it is set with the values"
                self._referenced_by.update({(name, value): count for value, count in values.items()})

    def expect_all(self, values: Sequence[bytes], references: Iterable[Reference]) -> None:
        """Expect all the `values` that the previous run emitted, since this run has come as far as that
        one.
        """
        if self._values:
            self._referenced_by, self._ahead = Counter(), Counter()
            for reference in references:
                self.expect(reference)
        self.expects_all = True
        self._values = {}
        self._sequence = values
        self._expected = Counter(values)

    def is_repeat(
        self, value: bytes, branch: BranchRunner, position: int, *, may_be_referenced: bool
    ) -> bool:
        """Record a value that was emitted outside steps, and return whether it repeats one from an earlier
        run.

        position: how many values from outside steps the run has so far.
        may_be_referenced: the replay has yet to pass saved steps that refer to such values.
        """
        origin = self._name(branch), value
        self._measure(branch, origin[0])
        is_missing = self._expected[value] > self._emitted[value] and (
            self._referenced_by is None
            or self._referenced_by[origin] + self._unreferenced[value] > self._emitted_by[origin]
        )
        is_in_place = self.grace is Grace.NOT_BEGUN and value in self._sequence[position : position + 1]
        if is_in_place and is_missing and may_be_referenced:
            is_repeat, self.doubtful_position = True, position
        elif is_in_place:
            is_repeat = False
            self._ahead[value] += 1
            self._expected[value] += 1
            if self._referenced_by is not None:
                self._referenced_by[origin] += 1
        elif self.grace is Grace.OVER:
            is_repeat = branch in self._late and self._take_next(value)
        else:
            is_repeat = is_missing
        if is_repeat or may_be_referenced or self.grace is not Grace.OVER:
            self._emitted[value] += 1
            self._emitted_by[origin] += 1
        if is_repeat and self.grace is Grace.RUNNING:
            self._late.add(branch)
            self._silent_s = 0.0
        return is_repeat

    def may_be_repeat(self, value: bytes, branch: BranchRunner) -> bool:
        """Whether a branch seems to repeat an earlier run's values, after the replay has stopped waiting for
        them.
        """
        if not self._rest or id(branch) == self._handler_id:
            return False
        matched, suspect = self._matched.get(branch, 0), min(SUSPECT_VALUES, len(self._rest))
        is_matching = matched < suspect and self._rest[matched] == value
        self._matched[branch] = matched + 1 if is_matching else SUSPECT_VALUES
        return is_matching and matched + 1 == suspect

    def begin_grace(
        self,
        branch: BranchRunner,
        pauses: Iterable[tuple[int, int]],
        *,
        awaits_handler: bool,
        knows_pauses: bool,
    ) -> None:
        """Begin to wait for the other live branches to repeat the values that they emitted in an earlier run.

        pauses: the longest time that each branch took for a value then, by branch name.
        """
        names = {THREAD, HANDLER, *map(self._name, _other_tasks(branch))}
        if not awaits_handler or id(branch) == self._handler_id:
            names.remove(HANDLER)
        awaited = [pause_ms for name, pause_ms in pauses if name in names]
        if not knows_pauses:
            awaited.append(UNKNOWN_PAUSE_MS)
        self._pause_s = (max(awaited) * PAUSE_FACTOR + PAUSE_SLACK_MS) / 1000 if awaited else 0
        self.grace = Grace.RUNNING
        self._waited_s = self._silent_s = 0.0
        self._asked_s = None

    def try_end_grace(self) -> bool:
        """Stop waiting for slow branches, unless values are missing and time is left.

        Return whether it has ended.
        """
        now_s = _now_s()
        if self.grace is Grace.RUNNING:
            elapsed_s = min(now_s - (self._asked_s or now_s), STALL_S)
            self._asked_s = now_s
            self._waited_s += elapsed_s
            self._silent_s += elapsed_s
            if self._silent_s >= self._pause_s or self._expected <= self._emitted:
                self._late.clear()
                self.end_grace()
            elif self._waited_s >= GRACE_S_MAX:
                if self._silent_s > GRACE_S_MAX / 3:  # it may be waiting for a step's values
                    self._late.clear()
                self.end_grace()
        return self.grace is Grace.OVER

    def end_grace(self) -> None:
        self.grace = Grace.OVER
        self._began_s = _now_s()
        self._rest = deque()
        missing = self._expected - self._emitted
        expected = self._sequence[: self._expected.total()]
        for value in reversed(expected if missing else ()):
            if missing[value]:
                missing[value] -= 1
                self._rest.appendleft(value)
        if list(self._rest) != list(expected[len(expected) - len(self._rest) :]):
            self._late.clear()  # some were skipped, so they came from a step, and new ones may equal them
        # The grace period is no pause of a branch that was waiting for a step's values.
        self._emitted_s = WeakKeyDictionary()

    def _take_next(self, value: bytes) -> bool:
        if is_next := bool(self._rest) and self._rest[0] == value:
            self._rest.popleft()
        else:
            self._late.clear()
        return is_next

    def _measure(self, branch: BranchRunner, name: int) -> None:
        now_s = _now_s()
        pause_ms = round((now_s - self._emitted_s.get(branch, self._began_s)) * 1000)
        self._emitted_s[branch] = now_s
        if name in self.pauses or len(self.pauses) < NAMES_MAX:
            self.pauses[name] = max(pause_ms, self.pauses.get(name, 0))

    def _name(self, branch: BranchRunner) -> int:
        if id(branch) == self._handler_id:
            return HANDLER
        if not isinstance(branch, asyncio.Task):
            return THREAD
        return crc32(getattr(branch.get_coro(), "__qualname__", "").encode())


def _other_tasks(branch: BranchRunner) -> Iterable[BranchRunner]:
    """Return the event loop's asyncio tasks other than this branch.

    Those of other attempts are among them, which can only make the run wait in vain.
    """
    return asyncio.all_tasks() - {branch} if isinstance(branch, asyncio.Task) else ()


def _now_s() -> float:
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return time.monotonic()
