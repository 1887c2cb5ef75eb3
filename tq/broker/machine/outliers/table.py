"""Stores and indexes the records of the sessions that have failed lately. Other sessions have none."""

from collections.abc import Hashable
from typing import Any

from tq.broker.machine.outliers.rule import CLEAN, Record
from tq.broker.machine.sorted_set import SortedSet

OUTLIER_PREFIX = "outlier/"
"""Prefix of the META key of a record."""
GONE = b""
"""A placeholder session id, whose record says when the last failing worker of a task type left."""


class OutlierTable:
    """The failure records of worker sessions, by session id and the number of the queue and task type.

    records: by queue type and session. failing: the sessions among those whose last outcome was a failure.
    by_session, held: each session's queue types with a record, and those for which it is held.
    probes: (when it is due, queue type, session) of each held record's next probe.
    changed: the records that this entry must write.
    unjudged: the queue types to judge in this entry, with the highest token that each session has failed.
    """

    __slots__ = ("by_session", "changed", "failing", "held", "probes", "records", "unjudged")

    def __init__(self) -> None:
        self.records: dict[int, dict[bytes, Record]] = {}
        self.failing: dict[int, dict[bytes, None]] = {}
        self.by_session: dict[bytes, dict[int, None]] = {}
        self.held: dict[bytes, dict[int, None]] = {}
        self.probes: SortedSet[tuple[int, int, bytes]] = SortedSet()
        self.changed: dict[tuple[int, bytes], None] = {}
        self.unjudged: dict[int, dict[bytes, int]] = {}

    def get(self, number: int, session_id: bytes) -> Record:
        records = self.records.get(number)
        return CLEAN if records is None else records.get(session_id, CLEAN)

    def put(self, number: int, session_id: bytes, record: Record) -> None:
        """Replace a record. CLEAN deletes it."""
        old = self.get(number, session_id)
        if record != old:
            self._index(number, session_id, old, record)
            self.changed[number, session_id] = None

    def restore(self, number: int, session_id: bytes, *fields: Any) -> None:
        self._index(number, session_id, CLEAN, Record(*fields))

    def review_held(self) -> None:
        """Review the held workers, because a session has begun or ceased to offer slots."""
        for _, number, _ in self.probes:
            self.unjudged.setdefault(number, {})

    def review_alone(self, now_ms: int) -> None:
        """End the hold of each worker that has been the only one for its task type for too long.

        Call in each entry.
        """
        for _, number, session_id in self.probes:
            if 0 < self.get(number, session_id).alone_until_ms <= now_ms:
                self.unjudged.setdefault(number, {})

    def next_probe_ms(self, now_ms: int) -> int | None:
        """Return when a held worker's next probe is due, or when a hold ends if that is earlier."""
        times_ms = [probe_ms for probe_ms, _, _ in self.probes.page((now_ms + 1, 0, b""), 1)]
        times_ms += [self.get(number, session_id).alone_until_ms for _, number, session_id in self.probes]
        return min(filter(None, times_ms), default=None)

    def _index(self, number: int, session_id: bytes, old: Record, new: Record) -> None:
        if new is CLEAN:
            _remove(self.records, number, session_id)
            _remove(self.by_session, session_id, number)
        else:
            self.records.setdefault(number, {})[session_id] = new
            self.by_session.setdefault(session_id, {})[number] = None
        if new.failures:
            self.failing.setdefault(number, {})[session_id] = None
        elif old.failures:
            _remove(self.failing, number, session_id)
        if old.probe_ms:
            self.probes.discard((old.probe_ms, number, session_id))
            _remove(self.held, session_id, number)
        if new.probe_ms:
            self.probes.add((new.probe_ms, number, session_id))
            self.held.setdefault(session_id, {})[number] = None


def _remove[Outer: Hashable, Inner: Hashable](
    index: dict[Outer, dict[Inner, Any]], outer: Outer, inner: Inner
) -> None:
    del index[outer][inner]
    if not index[outer]:
        del index[outer]
