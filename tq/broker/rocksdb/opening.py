"""Opens RocksDB and translates rocksdict's exceptions."""

import errno
import time
from collections.abc import Sequence

from rocksdict import AccessType, Cache, DbClosedError, Rdict

from tq.broker.rocksdb.files import manifest_number, manifest_path
from tq.broker.rocksdb.options import (
    Family,
    database_options,
    family_options,
    fit_small_disk,
    is_on_small_disk,
    size_thread_pools,
)
from tq.broker.rocksdb.wal_reader import end_of_records
from tq.errors import StoreDamaged
from tq.panics import failures

_CORRUPTION_PREFIXES = ("Corruption", "Invalid argument", "Not found", "Not implemented")
"""The prefixes of RocksDB errors that indicate corruption.

At open, the last three mean that a flipped bit named another comparator, file or feature.
"""
_MISSING_FILE = "No such file or directory"
_NO_SPACE = "No space left on device"
_REMEDY = (
    "Do not modify or delete these files. In a cluster, move the data directory away and the node resyncs "
    "from its peers; otherwise restore a backup (tq-admin restore). 'tq-admin verify' lists all problems."
)
NO_SPACE_TRIES_MAX, NO_SPACE_PAUSE_S = 6, 0.5
"""The tries to open a database on a full disk, and their pause.

The node's other database may have just opened, and its first compaction holds space for a moment.
"""


def open_rdict(
    path: str, families: Sequence[Family], cache: Cache, *, create: bool = False, is_read_only: bool = False
) -> Rdict:
    """Open with exactly these column families. Raises StoreDamaged, or OSError if locked or unreadable."""
    access = AccessType.read_only(False) if is_read_only else AccessType.read_write()
    options = database_options(create=create)
    by_family = {f.name: family_options(f, cache, create=create) for f in families}
    if is_on_small_disk(path):
        for each in (options, *by_family.values()):
            fit_small_disk(each)
    size_thread_pools()
    tries = 0
    while True:
        try:
            return Rdict(path, options, column_families=by_family, access_type=access)
        except failures() as error:
            tries += 1
            if _NO_SPACE not in str(error) or tries == NO_SPACE_TRIES_MAX:
                raise translate_error(error, path) from error
        time.sleep(NO_SPACE_PAUSE_S)


def create_family(rdict: Rdict, path: str, family: Family, cache: Cache) -> Rdict:
    options = family_options(family, cache, create=False)
    if is_on_small_disk(path):
        fit_small_disk(options)
    return rdict.create_column_family(family.name, options)


def existing_families(path: str, families: Sequence[Family]) -> tuple[Family, ...]:
    """Return the column families that the database has. If it is missing or corrupt, opening will say so."""
    try:
        # RocksDB loops forever on some corrupt manifests.
        end_of_records(manifest_path(path, manifest_number(path)))
        names = Rdict.list_cf(path, database_options(create=False))
    except failures():  # rocksdict's exceptions have no class of their own
        return ()
    return tuple(family for family in families if family.name in names)


def translate_error(error: Exception, path: str) -> Exception:
    """Convert a rocksdict exception to StoreDamaged or OSError."""
    if isinstance(error, (StoreDamaged, OSError)):
        return error
    text = str(error)
    if isinstance(error, DbClosedError):
        return OSError(errno.EBADF, "the database is closed", path)
    if text.startswith(_CORRUPTION_PREFIXES) or _MISSING_FILE in text:
        return StoreDamaged(f"{path} is corrupt: {text}")
    return OSError(errno.ENOSPC if _NO_SPACE in text else errno.EIO, text, path)


def corruption_error(what: str) -> StoreDamaged:
    """Build the error, with its remedy, for corruption found at start."""
    return StoreDamaged(f"{what}. {_REMEDY}")
