"""Preallocates the active WAL so that a sync does not have to update the file's size.

On ext4, journaling the new size takes a third of each sync. RocksDB skips the preallocated zeros.

RocksDB recognizes a torn write only at the end of the file, and reports one that is followed by zeros as
corruption. After a crash, `truncate_torn_write` therefore removes it before the database is opened.
"""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tq import host
from tq.broker.rocksdb.files import has_database, wal_files
from tq.broker.rocksdb.sync_marker import read_sync_marker
from tq.broker.rocksdb.wal_reader import HEAD_BYTES, has_later_record, is_intact, parse_batch_header, records
from tq.errors import StoreDamaged

PREALLOCATED_BYTES = 16 * 1024**2
"""The size that is preallocated, roughly that at which the journal's WAL is rotated."""
FREE_BYTES_MIN = 512 * 1024**2
"""The least free space for preallocating. With less, it would take a noticeable part of the reserve."""


def preallocate_wal(directory: str) -> None:
    """Extend the active WAL to PREALLOCATED_BYTES, unless it is empty or larger, or disk space is short.

    Call it on the writing thread, with everything synced. Each write must be synced before the next, so that
    only the last one can be torn. Does nothing without `posix_fallocate` (macOS and Windows).
    """
    _, log = wal_files(directory)[-1]
    size = log.stat().st_size
    can_grow = 0 < size < PREALLOCATED_BYTES and host.can_preallocate()
    if can_grow and shutil.disk_usage(directory).free >= FREE_BYTES_MIN:
        try:
            with open(log, "r+b") as file:
                host.preallocate(file.fileno(), PREALLOCATED_BYTES)
        except OSError:
            # Continue without preallocation, and return any partial allocation to a full disk.
            os.truncate(log, size)


class _Write(NamedTuple):
    """A write batch: its end offset in the WAL and its last sequence number."""

    stop: int
    last_sequence: int


def truncate_torn_write(directory: str) -> None:
    """Remove a torn, and therefore unacknowledged, last write from the journal's active WAL.

    Call it with the directory locked, before the integrity checks. If a synced write or any but the last
    write is incomplete, that is corruption, and the file is left unchanged.
    """
    logs = wal_files(directory) if has_database(directory) else []
    if not logs:
        return
    log = logs[-1][1]
    try:
        synced = read_sync_marker(directory)[1].sequence
    except StoreDamaged:
        return  # reported by the integrity checks
    before, last = _last_writes(log)
    if last.last_sequence <= synced and not _has_data(log, last.stop):
        return  # the common case
    intact = last if is_intact(log, before.stop, last.stop) else before
    if (
        intact.last_sequence >= synced
        and _has_data(log, intact.stop)
        and not has_later_record(log, intact.stop)
    ):
        with open(log, "r+b") as file:
            file.truncate(intact.stop)
            os.fsync(file.fileno())


def _last_writes(log: Path) -> tuple[_Write, _Write]:
    """Return the last two well-formed writes with consecutive sequence numbers."""
    before = last = _Write(0, 0)
    with suppress(StoreDamaged):  # a torn record has invalid framing
        for record in records(log):
            if len(record.head) < HEAD_BYTES:
                break
            sequence, changes = parse_batch_header(record.head)
            if last.last_sequence and sequence != last.last_sequence + 1:
                break
            before, last = last, _Write(record.stop, sequence + changes - 1)
    return before, last


def _has_data(log: Path, start: int) -> bool:
    with open(log, "rb") as file:
        file.seek(start)
        return bool(file.read().strip(b"\0"))
