"""Frees the space of deleted key ranges in the background.

A range deletion is one small record, so it would not cause a compaction by itself.
"""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from tq.broker.rocksdb.database import Database

type KeyRange = tuple[str, bytes, bytes]
"""A range of keys, as (column family, start, stop)."""


class Compactor:
    """Compacts deleted key ranges on a background thread.

    Its thread starts with the first range. A failure disables the database's writes, which reports it.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._thread = ThreadPoolExecutor(1, "tq-compact")

    def add(self, ranges: Iterable[KeyRange]) -> None:
        for key_range in ranges:
            self._thread.submit(self._database.compact_range, *key_range, rewrite=True)

    def stop(self) -> None:
        """Wait for the current range. The others are left to RocksDB's regular compactions. Idempotent."""
        self._thread.shutdown(cancel_futures=True)
