"""The store on RocksDB: one column family per table, one write batch per log entry.

Writes become durable at `sync`. Acknowledgements depend on the journal, from which any unsynced writes are
replayed after a crash.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from tq.broker.rocksdb.database import Database
from tq.broker.rocksdb.integrity import OnVerified, ignore_progress
from tq.broker.rocksdb.options import Family
from tq.broker.rocksdb.scrubber import Scrubber
from tq.broker.storage.store import HISTORY_TABLES, Write
from tq.broker.tables import KV_TABLE, Table

CACHE_BYTES = 48 * 1024**2
"""Block cache shared by all tables, indexes and filters included."""

_POINT_LOOKUPS = {Table.ENDED, Table.UNIQUE, KV_TABLE}
"""Every submit checks whether its id belongs to a finished task, and nearly always misses. So does
the first put to a key."""
_COLD = {Table.ENDED, Table.RESULT, Table.ATTEMPT}

FAMILIES = tuple(
    Family(t.value, has_point_lookups=t in _POINT_LOOKUPS, is_cold=t in _COLD, is_history=t in HISTORY_TABLES)
    for t in Table
)


class RocksStore:
    """Implements `Store`."""

    def __init__(self, database: Database) -> None:
        self._database = database
        # Keyed by name, because hashing an Enum member runs Python code.
        self._families = database.families
        self._handles = database.handles
        self._scrubber: Scrubber | None = None

    @classmethod
    def open(
        cls,
        path: str,
        *,
        create: bool,
        on_verified: OnVerified = ignore_progress,
        on_scrub_error: Callable[[Exception], None] | None = None,
    ) -> RocksStore:
        """Verify and open the store. See `Database.open` for the arguments and errors.

        With `on_scrub_error`, large history tables are verified after opening, on a thread that reports
        corruption to it. The next open then verifies everything first, and fails.
        """
        defer = on_scrub_error is not None
        database = Database.open(
            path,
            FAMILIES,
            create=create,
            cache_bytes=CACHE_BYTES,
            on_verified=on_verified,
            defer_history=defer,
        )
        store = cls(database)
        if on_scrub_error is not None and database.unverified:
            store._scrubber = Scrubber(database, on_scrub_error)
            store._scrubber.start()
        return store

    @property
    def is_verified(self) -> bool:
        """Whether every row that was present at opening has been verified."""
        return not self._database.unverified

    def get(self, table: Table, key: bytes) -> bytes | None:
        return self._database.get(self._families[table._value_], key)

    def get_many(self, table: Table, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._database.get_many(self._families[table._value_], keys)

    def scan(
        self, table: Table, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._database.scan(self._families[table._value_], start, stop, reverse=reverse)

    def write(self, batch: Sequence[Write | tuple[Table, bytes, bytes | None]]) -> None:
        self.prepare(batch)()

    def prepare(self, batch: Sequence[Write | tuple[Table, bytes, bytes | None]]) -> Callable[[], None]:
        handles = self._handles
        changes = self._database.batch()
        put, delete = changes.put, changes.delete
        for table, key, value in batch:
            if value is None:
                delete(key, handles[table._value_])
            else:
                put(key, value, handles[table._value_])
        return partial(self._database.write, changes)

    def sync(self) -> None:
        self._database.sync()
        self._database.fsync_marker()
        self._database.reclaim_space()

    def checkpoint(self, directory: str) -> None:
        self._database.checkpoint(directory)

    def history_bytes(self, tasks: int) -> int:
        return self._database.history_bytes(tasks)

    def close(self) -> None:
        if self._scrubber is not None:
            self._scrubber.stop()
        self._database.close()
