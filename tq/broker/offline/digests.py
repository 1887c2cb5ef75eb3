"""Per-table hashes of a store. They are equal on nodes at the same log index."""

from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

from rocksdict import Cache

from tq.broker.engine.commit.codec import unpack_row
from tq.broker.machine.machine import MACHINE_KEY
from tq.broker.rocksdb import rows
from tq.broker.rocksdb.integrity import open_verified
from tq.broker.storage import data_dir, rocks
from tq.broker.storage.keys import name_key
from tq.broker.tables import Table

CACHE_BYTES = 16 * 1024**2
DIGEST_BYTES = 16
_SHARED_NAMES = frozenset(family.name for family in rocks.SHARED_FAMILIES)


@dataclass(frozen=True)
class Digest:
    """The store's applied index, and a hexadecimal hash of each table."""

    index: int
    tables: dict[str, str]


def digest_directory(path: str | Path) -> Digest:
    """Hash a data directory's store. Raises BrokerUnavailable if it is in use, or StoreDamaged."""
    directory = Path(path).absolute()
    with data_dir.locked(directory):
        store = str(directory / data_dir.STORE_NAME)
        families = rocks.families_at(store)
        with open_verified(store, families, Cache(CACHE_BYTES)) as rdict:
            tables, index = {}, 0
            for name in (each.name for each in families):
                family = rdict.get_column_family(name)
                found, is_empty = blake2b(digest_size=DIGEST_BYTES), True
                for key, value in rows.ascending(family, b""):
                    is_empty = False
                    for part in (key, value):
                        found.update(len(part).to_bytes(4, "big") + part)
                    if name == Table.META.value and key == name_key(MACHINE_KEY):
                        index = unpack_row(Table.META, key, value)[1][0]
                family.close()
                # Whether an empty shared table exists depends on when its node flushed.
                if not is_empty or name not in _SHARED_NAMES:
                    tables[name] = found.hexdigest()
    return Digest(index, tables)
