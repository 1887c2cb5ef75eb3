"""Finds the completed tasks whose `result_ttl` has passed, reading only those."""

from __future__ import annotations

from itertools import islice

from tq.broker.machine.records import EXPIRY_CLASS, EXPIRY_SECOND_MAX
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import Table


class ExpiredResults:
    """Used only on the disk thread."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # No row is or will be below this key. Starting here skips the tombstones of earlier passes.
        self._floor = _first_key(0)

    def read(self, *, now_ms: int, log_ms: int, limit: int) -> list[bytes]:
        """Return the ids of up to `limit` tasks that expired by now_ms, earliest first.

        log_ms: log time when the read was queued. Tasks that the read cannot see expire later than that.
        """
        stop = _first_key(now_ms + 1000)
        rows = list(islice(self._store.scan(Table.INDEX, self._floor, stop), limit))
        unseen = _first_key(min(log_ms, now_ms))
        self._floor = min(rows[0][0], unseen) if rows else unseen
        return [task_id for _, task_id in rows]


def _first_key(time_ms: int) -> bytes:
    return keys.index_key(EXPIRY_CLASS, min(time_ms // 1000, EXPIRY_SECOND_MAX), 0)
