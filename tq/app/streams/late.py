"""Recognizes the values that a branch emits again after the replay has overtaken it.

A replay can pass a saved step with fewer values than the first run had emitted by then. These *missing*
values stay in the pass. Either a step's function fed them to the code, and they will not come again, or a
branch that keeps its own pace is *late* with them. To tell which, the run stands still before it does
anything new, for as long as its branches have paused between values. One that emits a missing value
meanwhile is late.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from weakref import WeakKeyDictionary, WeakSet
from zlib import crc32

from tq.app.steps.failure_tracker import BranchRunner

PAUSE_MS_MAX = 2_000
"""A longer pause between two values is not waited out."""
UNKNOWN_PAUSE_MS = 1_000
"""Assumed for values that no note refers to: the last of a run, and those that release 0.3.0 emitted."""
PAUSE_FACTOR, PAUSE_SLACK_MS = 1.5, 50
"""How much longer than before a pause may take."""
STALL_SECONDS = 0.02
"""More than this between two calls of `try_go_on` is a stall, which has held up the late branches too."""
NAMES_MAX = 20
HANDLER, THREAD = 0, 1
"""The names of branches. That of any other asyncio task is the checksum of its function's name."""


class _Phase(Enum):
    """Which branches may repeat a missing value."""

    REPLAYING = auto()
    """Any, unless the first run emitted the same value at this position."""
    STANDING = auto()
    """Any, which shows that it is late."""
    PAST = auto()
    """Only those that are late."""


class LateValues:
    """Those of one run. The caller holds the emitter's lock.

    pauses: the longest time in milliseconds that this run's branches took for a value, by name.
    """

    def __init__(self, handler_id: int, *, is_replay: bool) -> None:
        self.pauses: dict[int, int] = {}
        self._handler_id = handler_id
        self._phase = _Phase.REPLAYING if is_replay else _Phase.PAST
        # Earlier runs
        self._values: dict[int, bytes] | None = None
        self._sequence: Sequence[bytes] = ()
        self._passed_numbers: list[int] = []
        self._ahead: Counter[bytes] = Counter()
        """The values that are expected already, although the replay has not passed their note."""
        self._earlier_pauses: dict[int, int] = {}
        # A value is missing while it is expected more often than it has been emitted.
        self._expected: Counter[bytes] = Counter()
        self._emitted: Counter[bytes] = Counter()
        self._late: WeakSet[BranchRunner] = WeakSet()
        self._emitted_s: WeakKeyDictionary[BranchRunner, float] = WeakKeyDictionary()
        self._began_s = _now_s()
        self._wait_s = 0.0
        self._asked_s: float | None = None

    @property
    def is_replaying(self) -> bool:
        return self._phase is _Phase.REPLAYING

    @property
    def is_past(self) -> bool:
        return self._phase is _Phase.PAST

    @property
    def needs_values(self) -> bool:
        return self._values is None and self._phase is not _Phase.PAST

    def set_values(self, noted: Mapping[int, bytes], unnoted: Sequence[bytes]) -> None:
        """Take the values that earlier runs emitted outside steps, in order. noted: by item number."""
        self._values, self._sequence = dict(noted), [*noted.values(), *unnoted]
        self.expect(self._passed_numbers)

    def expect(self, numbers: Iterable[int]) -> None:
        """Record that the replay has passed a note."""
        if self._values is None:
            self._passed_numbers += numbers
        elif self._values:
            values = Counter(self._values[number] for number in numbers)
            self._expected.update(values - self._ahead)
            self._ahead -= values

    def expect_all(self, values: Iterable[bytes]) -> None:
        """Record that the run has come as far as the one that it continues, which emitted these."""
        self._values, self._expected = {}, Counter(values)

    def is_repeat(self, value: bytes, branch: BranchRunner, position: int, *, may_be_noted: bool) -> bool:
        """Record a value from outside steps, and return whether the pass has it already.

        position: how many such values the pass has. may_be_noted: the replay has not passed the last note.
        """
        self._measure(branch)
        may_repeat = self._phase is not _Phase.PAST or branch in self._late
        if self._phase is _Phase.REPLAYING and value in self._sequence[position : position + 1]:
            may_repeat = False
            self._ahead[value] += 1
            self._expected[value] += 1
        is_repeat = may_repeat and self._is_missing(value)
        if is_repeat or may_be_noted or self._phase is not _Phase.PAST:
            self._emitted[value] += 1
        if is_repeat and self._phase is _Phase.STANDING:
            self._late.add(branch)
        return is_repeat

    def may_be_repeat(self, value: bytes, branch: BranchRunner) -> bool:
        """Whether a value that counts as new is missing, and its branch was too slow to be waited for."""
        return self._is_missing(value) and self._earlier_pauses.get(self._name(branch), 0) > PAUSE_MS_MAX

    def stand_still(
        self,
        branch: BranchRunner,
        pauses: Iterable[tuple[int, int]],
        *,
        awaits_handler: bool,
        knows_pauses: bool,
    ) -> None:
        """Begin to wait for the other branches that are alive. pauses: those of earlier runs, by name."""
        self._earlier_pauses = dict(sorted(pauses))
        names = {THREAD, HANDLER, *map(self._name, _other_tasks(branch))}
        if not awaits_handler or id(branch) == self._handler_id:
            names.remove(HANDLER)
        awaited = [pause_ms for name, pause_ms in self._earlier_pauses.items() if name in names]
        if not knows_pauses:
            awaited.append(UNKNOWN_PAUSE_MS)
        wait_ms = min(max(awaited), PAUSE_MS_MAX) * PAUSE_FACTOR + PAUSE_SLACK_MS if awaited else 0
        self._phase, self._wait_s, self._asked_s = _Phase.STANDING, wait_ms / 1000, None

    def try_go_on(self) -> bool:
        """Stop standing still, unless values are missing and there is time left for them."""
        now_s = _now_s()
        self._wait_s -= min(now_s - (self._asked_s or now_s), STALL_SECONDS)
        self._asked_s = now_s
        if self._phase is _Phase.STANDING and (self._wait_s <= 0 or self._expected <= self._emitted):
            self.go_on()
        return self._phase is _Phase.PAST

    def go_on(self) -> None:
        self._phase, self._began_s = _Phase.PAST, _now_s()
        # The time that the run has stood still is no pause of a branch that waits to be fed.
        self._emitted_s = WeakKeyDictionary({each: self._emitted_s[each] for each in self._late})

    def _is_missing(self, value: bytes) -> bool:
        return value in self._expected and self._expected[value] > self._emitted[value]

    def _measure(self, branch: BranchRunner) -> None:
        now_s, name = _now_s(), self._name(branch)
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
    """Those of other attempts are among them, which can only make the run wait in vain."""
    return asyncio.all_tasks() - {branch} if isinstance(branch, asyncio.Task) else ()


def _now_s() -> float:
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return time.monotonic()
