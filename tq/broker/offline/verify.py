"""Read a whole data directory, backup or checkpoint and list all corruption found.

The only modification is truncating a torn write at the journal's end, as start-up would. A directory in use
is refused, because writes in progress would look corrupt.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from rocksdict import Cache, Rdict

from tq.broker.engine.commit.codec import unpack_row
from tq.broker.machine.machine import MACHINE_KEY
from tq.broker.replication.journal import records
from tq.broker.replication.journal import rocks as journal
from tq.broker.rocksdb import rows
from tq.broker.rocksdb.files import has_database
from tq.broker.rocksdb.integrity import open_verified
from tq.broker.rocksdb.opening import translate_error
from tq.broker.rocksdb.options import Family
from tq.broker.rocksdb.preallocation import truncate_torn_write
from tq.broker.rocksdb.sync_marker import read_sync_marker
from tq.broker.storage import data_dir, rocks
from tq.broker.storage.keys import name_key
from tq.broker.tables import Table
from tq.errors import BadRequest, StoreDamaged
from tq.host import paths
from tq.panics import failures

CACHE_BYTES = 16 * 1024**2

OnProgress = Callable[[str, int], None]
"""Receives the table being read ("store/payload") and its verified row count."""


class Report(NamedTuple):
    """The result of a verification.

    `applied_index` is the store's, and `first_index` and `last_index` the journal's; None if unreadable.
    `damage` has one message per problem.
    """

    rows: int
    applied_index: int | None
    first_index: int | None
    last_index: int | None
    damage: tuple[str, ...]


def verify_directory(path: str | Path, on_progress: OnProgress) -> Report:
    """Verify a data directory, backup or bare checkpoint.

    Raises BadRequest for any other directory, BrokerUnavailable if it is in use, and Unsupported if a newer
    tq wrote it.
    """
    directory = Path(path).absolute()
    verifier = _Verifier(on_progress)
    if has_database(str(directory)):
        verifier.store(directory)
    elif paths.exists(directory / data_dir.MARKER_NAME):
        with data_dir.locked(directory):
            verifier.marker(directory)
            verifier.store(directory / data_dir.STORE_NAME)
            verifier.journal(directory / data_dir.JOURNAL_NAME)
    elif paths.exists(directory / data_dir.STORE_NAME):
        verifier.store(directory / data_dir.STORE_NAME)
    else:
        raise BadRequest(f"{directory} is neither a data directory nor a backup of tq")
    return verifier.report()


class _Verifier:
    def __init__(self, on_progress: OnProgress) -> None:
        self._on_progress = on_progress
        self._damage: list[str] = []
        self._rows: dict[str, int] = {}
        self._applied: int | None = None
        self._journal: tuple[int, int] | None = None

    def report(self) -> Report:
        applied, journal_range = self._applied, self._journal
        first, last = journal_range or (None, None)
        if applied is not None and journal_range and not journal_range[0] - 1 <= applied <= journal_range[1]:
            self._damage.append(
                f"the store ends with entry {applied} and the journal holds {first} to {last}: "
                "they do not belong together"
            )
        return Report(sum(self._rows.values()), applied, first, last, tuple(self._damage))

    def marker(self, directory: Path) -> None:
        try:
            data_dir.read_marker(directory)
        except StoreDamaged as error:
            self._record_damage(error)

    def store(self, path: Path) -> None:
        def read(rdict: Rdict) -> None:
            meta = dict(_rows(rdict, Table.META.value, str(path)))
            row = meta.get(name_key(MACHINE_KEY))
            self._applied = 0 if row is None else unpack_row(Table.META, name_key(MACHINE_KEY), row)[1][0]

        self._read(path, rocks.families_at(str(path)), read)

    def journal(self, path: Path) -> None:
        def read(rdict: Rdict) -> None:
            state_rows = dict(_rows(rdict, journal.STATE, str(path)))
            if journal.STATE_KEY not in state_rows:
                raise StoreDamaged(f"{path} is corrupt: the record of term, vote and commit index is missing")
            state = records.unpack_state(state_rows[journal.STATE_KEY])
            sync_point = records.unpack_sync_point(read_sync_marker(str(path))[1].note)
            last = synced = state.base
            held = _rows(rdict, journal.ENTRIES, str(path), records.entry_key(last.index + 1))
            for last, _ in records.verified_entries(held, state.base):
                synced = last if last.index == sync_point.last.index else synced
            self._journal = (state.base.index + 1, last.index)
            records.check_sync_point(sync_point, state, synced, last)

        truncate_torn_write(str(path))
        self._read(path, journal.FAMILIES, read)

    def _read(self, path: Path, families: Sequence[Family], read: Callable[[Rdict], None]) -> None:
        def count(name: str, rows_read: int) -> None:
            place = f"{path.name}/{name}"
            self._rows[place] = rows_read
            self._on_progress(place, rows_read)

        cache = Cache(CACHE_BYTES)
        try:
            with open_verified(
                str(path), families, cache, on_verified=count, on_damage=self._record_damage
            ) as rdict:
                read(rdict)
        except StoreDamaged as error:
            self._record_damage(error)

    def _record_damage(self, error: StoreDamaged) -> None:
        if error.text not in self._damage:
            self._damage.append(error.text)


def _rows(rdict: Rdict, name: str, path: str, start: bytes = b"") -> list[tuple[bytes, bytes]]:
    family = rdict.get_column_family(name)
    try:
        return list(rows.ascending(family, start))
    except failures() as error:
        raise translate_error(error, path) from error
    finally:
        family.close()
