"""Room ahead in the newest write-ahead log, so that a sync writes the data and nothing else.

A file that grows with every write has its new length written down with every sync, by way of the file system's own
journal: on ext4 a third of what the sync takes. So the log is given its length ahead, filled with zeros, which RocksDB
skips.

The price is due after a crash. A write that was under way does not end where the file ends, which is how RocksDB knows
one that was torn: pieces of it lie between zeros, and that is damage. `cut_torn_write` makes of it what it would have
been without the room.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tq.broker.rocksdb.files import has_database, wal_files
from tq.broker.rocksdb.sync_marker import read_sync_marker
from tq.broker.rocksdb.wal_reader import HEAD_BYTES, has_later_record, is_intact, parse_batch_header, records
from tq.errors import StoreDamaged

PREALLOCATED_BYTES = 16 * 1024**2
"""About what a log of the journal comes to before the next one is begun."""


def preallocate_wal(directory: str) -> None:
    """Give the newest log its length ahead, unless it is empty or longer than that.

    To be called on the thread that writes, when all that was written is synced, and only where every write is synced
    before the next one: so what is torn is the last write, and one before it is whole.
    """
    _, log = wal_files(directory)[-1]
    size = log.stat().st_size
    if 0 < size < PREALLOCATED_BYTES:
        try:
            with open(log, "r+b") as file:
                os.posix_fallocate(file.fileno(), 0, PREALLOCATED_BYTES)
        except OSError:
            # The log grows as it is written, then. A full disk gave what it had left, and others need it.
            os.truncate(log, size)


class _Write(NamedTuple):
    """stop: where in the log it ends. change: the number of its last change."""

    stop: int
    change: int


def truncate_torn_write(directory: str) -> None:
    """Cut a write that a crash tore off the journal's newest log; nobody was told that it is there.

    To be called before the database is looked at, by who may open it. Nothing is touched where more than the last write
    is not whole, or something that was synced: that is damage.
    """
    logs = wal_files(directory) if has_database(directory) else []
    if not logs:
        return
    log = logs[-1][1]
    try:
        synced = read_sync_marker(directory)[1].sequence
    except StoreDamaged:
        return  # `inspection` is about to say so
    before, last = _last_writes(log)
    if last.change <= synced and not _has_data(log, last.stop):
        return  # how most starts find it
    whole = last if is_intact(log, before.stop, last.stop) else before
    if whole.change >= synced and _has_data(log, whole.stop) and not has_later_record(log, whole.stop):
        with open(log, "r+b") as file:
            file.truncate(whole.stop)
            os.fsync(file.fileno())


def _last_writes(log: Path) -> tuple[_Write, _Write]:
    """The last two that have the form of a write, each of which goes on where the one before ended."""
    before = last = _Write(0, 0)
    with suppress(StoreDamaged):  # what cannot be a record is what a torn one looks like
        for record in records(log):
            if len(record.head) < HEAD_BYTES:
                break
            sequence, changes = parse_batch_header(record.head)
            if last.change and sequence != last.change + 1:
                break
            before, last = last, _Write(record.stop, sequence + changes - 1)
    return before, last


def _has_data(log: Path, start: int) -> bool:
    with open(log, "rb") as file:
        file.seek(start)
        return bool(file.read().strip(b"\0"))
