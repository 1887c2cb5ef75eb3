"""Finds the completed tasks whose `result_ttl` has passed, reading only those."""

from collections.abc import Container
from itertools import islice

from tq.broker.machine.records import EXPIRY_CLASS, EXPIRY_SECOND_MAX
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import Table


class ExpiredResults:
    """Finds the completed tasks whose result TTL has passed. Used only on the disk thread."""

    def __init__(self, store: Store, needed: Container[bytes]) -> None:
        """Create the finder. `needed` has the ids of the tasks that another task depends on or refers to."""
        self._store = store
        self._needed = needed
        # Apart from `_kept`, no row is or will be below this key. Starting here skips tombstones.
        self._floor = _first_key(0)
        # The rows whose time has passed while their tasks were needed.
        self._kept: dict[bytes, bytes] = {}

    def read(self, *, now_ms: int, log_ms: int, limit: int) -> tuple[list[bytes], bool]:
        """Return the ids of up to `limit` tasks to delete at now_ms, and whether there may be more.

        log_ms: log time when the read was queued. Tasks that the read cannot see expire later than that.
        """
        released = self._released(limit)
        scanned = self._store.scan(Table.INDEX, self._floor, _first_key(now_ms + 1000))
        rows = list(islice((row for row in scanned if row[0] not in self._kept), limit - len(released)))
        if len(released) < limit:
            unseen = _first_key(min(log_ms, now_ms))
            self._floor = min(rows[0][0], unseen) if rows else unseen
        self._kept.update([row for row in rows if row[1] in self._needed])
        due = [task_id for key, task_id in rows if key not in self._kept]
        return released + due, len(released) + len(rows) == limit

    def _released(self, limit: int) -> list[bytes]:
        """Return the expired tasks that were kept for another task, and are not needed any more.

        Each is forgotten only once its row is gone.
        """
        found: list[bytes] = []
        for key, task_id in [row for row in self._kept.items() if row[1] not in self._needed]:
            if len(found) == limit:
                break
            if self._store.get(Table.INDEX, key) is None:
                del self._kept[key]
            else:
                found.append(task_id)
        return found


def _first_key(time_ms: int) -> bytes:
    return keys.index_key(EXPIRY_CLASS, min(time_ms // 1000, EXPIRY_SECOND_MAX), 0)
