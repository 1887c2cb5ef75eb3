"""Waits for the end of RocksDB's write stalls with the GIL released.

RocksDB delays or stops writes while its flushes or compactions are behind. rocksdict would hold the GIL
meanwhile, and so stop the event loop. Every write therefore asks RocksDB to refuse it instead of waiting.
"""

import time
from collections.abc import Iterable

from rocksdict import Rdict, WriteOptions

from tq.broker.rocksdb.options import LEVEL_0_FILES_NEAR_STALL, MEMTABLES_NEAR_STALL

POLL_S = 0.002
WAIT_S_MAX = 0.5
"""The longest wait before a write is tried again. Only a write reports that the awaited flush has failed."""
_REFUSAL = "Result incomplete: Write stall"


class WriteStalled(Exception):
    """RocksDB has refused a write, of which nothing was stored. Repeat it after `Database.wait_for_room`."""


def refusing_write_options() -> WriteOptions:
    options = WriteOptions()
    options.no_slowdown = True
    return options


def is_refusal(error: Exception) -> bool:
    return str(error) == _REFUSAL


def is_stalled(database: Rdict) -> bool:
    """Whether RocksDB stops or delays writes. A delayed write is refused too, so a delay counts as a stop."""
    number = database.property_int_value
    return bool(number("rocksdb.is-write-stopped") or number("rocksdb.actual-delayed-write-rate"))


def is_near_stall(database: Rdict, families: Iterable[Rdict]) -> bool:
    """Whether a few more memtables would cause a stall, or one has begun."""
    return is_stalled(database) or any(
        (family.property_int_value("rocksdb.num-immutable-mem-table") or 0) >= MEMTABLES_NEAR_STALL
        or int(family.property_value("rocksdb.num-files-at-level0") or 0) >= LEVEL_0_FILES_NEAR_STALL
        for family in families
    )


def wait_while_stalled(database: Rdict) -> float:
    """Sleep until a refused write is worth another try, and return the seconds that it took."""
    began = time.monotonic()
    time.sleep(POLL_S)
    while is_stalled(database) and time.monotonic() - began < WAIT_S_MAX:
        time.sleep(POLL_S)
    return time.monotonic() - began
