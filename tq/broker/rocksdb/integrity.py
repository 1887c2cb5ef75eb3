"""Looking at a database without changing it: does it hold everything that was synced to it?

Three things are compared. The manifest must be as long as the witness saw it. The write-ahead logs the manifest still
needs must be there and follow each other without a hole (`wal`). What a read-only open ends up with must reach as far
as the witness saw (`witness`): that shows the end of the newest log. And every block of every table is read, because
RocksDB verifies a block's checksum only then: a table with a flipped bit opens without a word.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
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

OnVerified = Callable[[str, int], None]
"""Told a family's name and how many of its rows were read and found good, now and then and at its end."""
OnCorruption = Callable[[StoreDamaged], None]


def ignore_progress(name: str, rows_read: int) -> None:
    """For those who do not want to know how far it got."""


def raise_corruption(error: StoreDamaged) -> NoReturn:
    """For those who give up at the first damage."""
    raise error


def check_integrity(
    path: str, families: Sequence[Family], cache: Cache, *, on_verified: OnVerified = ignore_progress
) -> None:
    """Raise StoreDamaged, naming place and remedy, unless everything synced is there.

    Reads every row of every family: about two seconds for 1,000,000 tasks of 1 KB that are in the page cache.
    """
    try:
        with open_verified(path, families, cache, on_verified=on_verified):
            pass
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
) -> Iterator[Rdict]:
    """The database, open for reading only, after all of it was looked at; closed with the context.

    on_damage: told of each damage found; the search goes on when it returns. What keeps the database from being
    opened at all is raised, as StoreDamaged.
    """
    if not has_database(path):
        raise StoreDamaged(f"{Path(path, CURRENT)} is missing: there is no database where one was")
    _, sighting = read_sync_marker(path)
    _check_framing(path, sighting)
    try:
        rdict = open_rdict(path, families, cache, is_read_only=True)
    except StoreDamaged as error:
        raise StoreDamaged(_located(path, error.text)) from error
    try:
        try:
            _compare(path, rdict, sighting)
        except StoreDamaged as error:
            on_damage(error)
        for family in families:
            try:
                _verify(path, rdict, family.name, on_verified)
            except StoreDamaged as error:
                on_damage(error)
        yield rdict
    finally:
        rdict.close()


def _located(path: str, text: str) -> str:
    """RocksDB names the file that is damaged, except when it is a write-ahead log."""
    if any(name in text for name in os.listdir(path)):
        return text
    logs = [log.name for _, log in wal_files(path) if log.stat().st_size]
    return f"{text} in a write-ahead log ({', '.join(logs)})" if logs else text


def _check_framing(path: str, seen: SyncPosition) -> None:
    """Raise StoreDamaged when a log cannot be walked through, or the manifest is shorter than it was.

    Before RocksDB sees them: a fragment whose type a flipped bit made that of a recycled log keeps it reading for
    ever. And it takes a manifest whose end is missing for the whole of it, and deletes the tables it does not name.
    """
    number = manifest_number(path)
    if number < seen.manifest:
        raise StoreDamaged(f"{Path(path, CURRENT)} names manifest {number}, and {seen.manifest} was in use")
    manifest = manifest_path(path, number)
    if not manifest.exists():
        raise StoreDamaged(f"{manifest} is missing, and {Path(path, CURRENT)} names it")
    whole = end_of_records(manifest)
    if number == seen.manifest and whole < seen.manifest_bytes:
        raise corruption_at(manifest, whole, f"it ends here, and was {seen.manifest_bytes} bytes long")
    for _, log in wal_files(path):
        end_of_records(log)


def _compare(path: str, rdict: Rdict, seen: SyncPosition) -> None:
    """Raise StoreDamaged when something that was synced is not here any more."""
    needed_from = rdict.property_int_value("rocksdb.min-log-number-to-keep") or 0
    wal_reader.check_wals(path, needed_from=needed_from, manifest=manifest_number(path))
    held = rdict.latest_sequence_number()
    if held < seen.sequence:
        raise StoreDamaged(
            f"{path} is damaged: it holds {held} writes and {seen.sequence} were synced; "
            "the end of its newest write-ahead log (*.log) is lost"
        )


def _verify(path: str, rdict: Rdict, name: str, on_verified: OnVerified) -> None:
    family = rdict.get_column_family(name)
    try:
        total = rows.count(family, lambda rows_read: on_verified(name, rows_read))
    except Exception as error:
        raise translate_error(error, path) from error
    finally:
        family.close()
    on_verified(name, total)
