"""Decides which rows must wait for an earlier row with the same key. Does no I/O."""

from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple

from tq.model.task import TaskSpec


class Key(NamedTuple):
    """An `ordered` or `debounce` key. task_type: empty if a named limit shares the key between types."""

    is_debounce: bool
    task_type: str
    scope: str
    value: str


Keys = frozenset[Key]
NO_KEYS: Keys = frozenset()


def keys_of(spec: TaskSpec) -> Keys:
    flow = spec.flow
    if flow is None:
        return NO_KEYS
    keys = set()
    if flow.is_ordered:
        name = flow.concurrency_name
        keys.add(Key(False, "" if name else spec.task_type, name, flow.concurrency_key))
    if flow.debounce_ms:
        keys.add(Key(True, spec.task_type, spec.queue, flow.debounce_key))
    return frozenset(keys)


class Status(Enum):
    READY = auto()
    """The row is in this relay's batch, and free to be submitted."""
    BUSY = auto()
    """Another relay has probably locked the row, and is about to submit it."""
    STALLED = auto()
    """The row was rejected, its queue is full, or the relay that has it hangs."""


class Entry(NamedTuple):
    row_id: int
    keys: Keys
    status: Status


def waiting_rows(entries: Iterable[Entry], stalled: set[Key]) -> dict[int, Status]:
    """Return the rows that are not ready. A row takes on the status of an earlier one that shares a key.

    stalled: the keys that are known to be stalled. It is updated.
    """
    busy: set[Key] = set()
    waiting = {}
    for row_id, keys, status in sorted(entries, key=lambda entry: entry.row_id):
        if status is Status.STALLED or keys & stalled:
            waiting[row_id] = Status.STALLED
            stalled |= keys
        elif status is Status.BUSY or keys & busy:
            waiting[row_id] = Status.BUSY
            busy |= keys
    return waiting


class Scan:
    """A relay's progress through the table. It moves past stalled rows, and starts again at the end.

    after_id: the next batch has only higher ids.
    stalled_keys: these stay stalled until the scan ends.
    stalled_rows: how many due rows the last complete scan left behind stalled ones.
    seen: the keys of the earlier rows that the last batch met, by id and task id, and since when in seconds.
    """

    def __init__(self) -> None:
        self.after_id = 0
        self.stalled_keys: set[Key] = set()
        self.stalled_rows = 0
        self.seen: dict[tuple[int, object], tuple[Keys, float]] = {}
        self._passed_rows = 0
        self._has_progressed = False

    def advance(self, row_ids: list[int], waiting: dict[int, Status], is_full: bool) -> bool:
        """Record a batch, and return whether the next one should follow at once."""
        statuses = [waiting.get(row_id, Status.READY) for row_id in row_ids]
        stalled = statuses.count(Status.STALLED)
        self._passed_rows += stalled
        self._has_progressed |= Status.READY in statuses
        if is_full and stalled:
            self.after_id = row_ids[-1]
        if is_full and (stalled or Status.READY in statuses):
            return True
        is_worth_repeating = self._has_progressed and (self.after_id > 0 or Status.READY in statuses)
        self.stalled_rows, self._passed_rows, self._has_progressed = self._passed_rows, 0, False
        self.after_id, self.stalled_keys = 0, set()
        return is_worth_repeating
