"""Read-only checks that a database still has every synced write.

The manifest must be at least as long as the sync marker recorded. The WALs that it needs must exist and be
contiguous. A read-only open must reach the marker's sequence number, which detects a truncated last WAL.
Finally every table block is read, because RocksDB verifies a block's checksum only on read.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NoReturn

from rocksdict import Cache, Rdict

from tq.broker.rocksdb import rows, wal_reader
from tq.broker.rocksdb.files import CURRENT, has_database, manifest_number, manifest_path, wal_files
from tq.broker.rocksdb.opening import corruption_error, open_rdict, translate_error
from tq.broker.rocksdb.options import Family
from tq.broker.rocksdb.sync_marker import SyncPosition, read_sync_marker
from tq.broker.rocksdb.wal_reader import corruption_at, end_of_records
from tq.errors import StoreDamaged
from tq.host import paths
from tq.panics import failures

EAGER_BYTES_MAX = 16 * 1024**2
"""The largest history column family that is always verified before the database opens."""

OnVerified = Callable[[str, int], None]
"""Progress callback: a column family's name and the number of its rows verified so far."""
OnCorruption = Callable[[StoreDamaged], None]


def ignore_progress(name: str, rows_read: int) -> None:
    """The default `OnVerified`."""


def raise_corruption(error: StoreDamaged) -> NoReturn:
    """The default `OnCorruption`, which stops at the first error."""
    raise error


def check_integrity(
    path: str,
    families: Sequence[Family],
    cache: Cache,
    *,
    on_verified: OnVerified = ignore_progress,
    defer_history: bool = False,
) -> list[str]:
    """Raise StoreDamaged, with the location and a remedy, unless all synced data is intact.

    Reads every row: about two seconds for 1,000,000 tasks of 1 KB in the page cache. With `defer_history`,
    the rows of large history families are skipped. Returns the names of those families.
    """
    try:
        with open_verified(
            path, families, cache, on_verified=on_verified, defer_history=defer_history
        ) as rdict:
            return _large_history(rdict, families) if defer_history else []
    except StoreDamaged as error:
        raise corruption_error(error.text) from error


@contextmanager
def open_verified(
    path: str,
    families: Sequence[Family],
    cache: Cache,
    *,
    on_verified: OnVerified = ignore_progress,
    on_damage: OnCorruption = raise_corruption,
    defer_history: bool = False,
) -> Iterator[Rdict]:
    """Run all checks and yield the database, opened read-only.

    `on_damage` receives each error, and checking continues if it returns. An error that prevents opening is
    raised as StoreDamaged.
    """
    if not has_database(path):
        raise StoreDamaged(f"{Path(path, CURRENT)} is missing: the database is gone")
    _, synced = read_sync_marker(path)
    _check_framing(path, synced)
    try:
        rdict = open_rdict(path, families, cache, is_read_only=True)
    except StoreDamaged as error:
        raise StoreDamaged(_with_file_names(path, error.text)) from error
    try:
        try:
            _check_sequence(path, rdict, synced)
        except StoreDamaged as error:
            on_damage(error)
        deferred = _large_history(rdict, families) if defer_history else []
        for family in (each for each in families if each.name not in deferred):
            try:
                _verify(path, rdict, family.name, on_verified)
            except StoreDamaged as error:
                on_damage(error)
        yield rdict
    finally:
        rdict.close()


def _large_history(rdict: Rdict, families: Sequence[Family]) -> list[str]:
    names = []
    for name in (family.name for family in families if family.is_history):
        with closing(rdict.get_column_family(name)) as family:
            if (family.property_int_value("rocksdb.total-sst-files-size") or 0) > EAGER_BYTES_MAX:
                names.append(name)
    return names


def _with_file_names(path: str, text: str) -> str:
    """Add the candidate WAL files to an error message; RocksDB names every other kind of file itself."""
    if any(name in text for name in os.listdir(path)):
        return text
    logs = [log.name for _, log in wal_files(path) if log.stat().st_size]
    return f"{text} in a write-ahead log ({', '.join(logs)})" if logs else text


def _check_framing(path: str, synced: SyncPosition) -> None:
    """Raise StoreDamaged if a log's framing is invalid or the manifest is truncated.

    This must run before RocksDB reads the files. It loops forever on a fragment whose corrupt type marks it
    as recycled, and it accepts a truncated manifest and then deletes the unlisted tables.
    """
    number = manifest_number(path)
    if number < synced.manifest:
        raise StoreDamaged(f"{Path(path, CURRENT)} names manifest {number}, but {synced.manifest} was in use")
    manifest = manifest_path(path, number)
    if not paths.exists(manifest):
        raise StoreDamaged(f"{manifest} is missing, and {Path(path, CURRENT)} names it")
    valid_bytes = end_of_records(manifest)
    if number == synced.manifest and valid_bytes < synced.manifest_bytes:
        raise corruption_at(manifest, valid_bytes, f"truncated from {synced.manifest_bytes} bytes")
    for _, log in wal_files(path):
        end_of_records(log)


def _check_sequence(path: str, rdict: Rdict, synced: SyncPosition) -> None:
    """Raise StoreDamaged if a synced write is missing."""
    needed_from = rdict.property_int_value("rocksdb.min-log-number-to-keep") or 0
    wal_reader.check_wals(path, needed_from=needed_from, manifest=manifest_number(path))
    held = rdict.latest_sequence_number()
    if held < synced.sequence:
        raise StoreDamaged(
            f"{path} is corrupt: it holds {held} writes and {synced.sequence} were synced; "
            "the end of its newest write-ahead log (*.log) is lost"
        )


def _verify(path: str, rdict: Rdict, name: str, on_verified: OnVerified) -> None:
    family = rdict.get_column_family(name)
    try:
        total = rows.count(family, lambda rows_read: on_verified(name, rows_read))
    except failures() as error:
        raise translate_error(error, path) from error
    finally:
        family.close()
    on_verified(name, total)
