"""tq-broker with an adjustable wall clock and adjustable syncs.

The file named by CHAOS_CLOCK holds two signed 64-bit nanosecond counts. The first is the offset of wall time.
Monotonic time is unchanged, as in a real clock step, and so are the timestamps in RocksDB's own log. The
second is added to every sync, also to one that is under way.

With CHAOS_SHORT_LOG, it keeps an eighth of the usual log, so that few writes leave a follower behind it.
With CHAOS_SLOW_STORE, each write and sync of the store also takes ten times as long as a sync of the journal.
"""

import mmap
import os
import sys
import time
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from struct import Struct

VARIABLE = "CHAOS_CLOCK"
SHORT_LOG_VARIABLE = "CHAOS_SHORT_LOG"
SLOW_STORE_VARIABLE = "CHAOS_SLOW_STORE"
SLOW_STORE_SECONDS_MAX = 0.1
NANOSECONDS = Struct("<q")
OFFSET_AT, DELAY_AT = 0, NANOSECONDS.size
FILE_BYTES = 2 * NANOSECONDS.size
POLL_SECONDS = 0.01


def _follow(path: Path, at: int) -> Callable[[], int]:
    with path.open("rb") as file:
        content = mmap.mmap(file.fileno(), FILE_BYTES, access=mmap.ACCESS_READ)
    return lambda: NANOSECONDS.unpack_from(content, at)[0]


def shift_time(path: Path) -> None:
    """Let `time.time_ns` and `time.time` follow the file from now on."""
    offset_ns, real_ns = _follow(path, OFFSET_AT), time.time_ns
    time.time_ns = lambda: real_ns() + offset_ns()
    time.time = lambda: time.time_ns() / 1e9


def delay_syncs(path: Path) -> None:
    from tq.broker.rocksdb.database import Database

    delay_ns = _follow(path, DELAY_AT)

    def delayed(sync: Callable[..., None]) -> Callable[..., None]:
        @wraps(sync)
        def wait_and_sync(*arguments: object) -> None:
            began_ns = time.monotonic_ns()
            while (left_ns := began_ns + delay_ns() - time.monotonic_ns()) > 0:
                time.sleep(min(left_ns / 1e9, POLL_SECONDS))
            sync(*arguments)

        return wait_and_sync

    for name in ("sync", "fsync_marker", "rewrite_marker"):
        setattr(Database, name, delayed(getattr(Database, name)))


def shorten_log() -> None:
    from tq.broker.replication.journal import cache

    cache.TRAILING_BYTES //= 8
    cache.TRIM_BYTES_MIN //= 8


def slow_down_store() -> None:
    from tq.broker.replication.journal.rocks import Journal
    from tq.broker.storage.rocks import RocksStore

    sync_written, last_s = Journal._sync_written, 0.0

    def timed(journal: Journal, began_ns: int) -> None:
        nonlocal last_s
        began_s = time.monotonic()
        sync_written(journal, began_ns)
        last_s = time.monotonic() - began_s

    def delayed(job: Callable[..., None]) -> Callable[..., None]:
        def wait_and_run(*arguments: object) -> None:
            time.sleep(min(10 * last_s, SLOW_STORE_SECONDS_MAX))
            job(*arguments)

        return wait_and_run

    Journal._sync_written = timed
    for name in ("_write", "sync"):
        setattr(RocksStore, name, delayed(getattr(RocksStore, name)))


if __name__ == "__main__":
    shift_time(Path(os.environ[VARIABLE]))
    delay_syncs(Path(os.environ[VARIABLE]))
    if SHORT_LOG_VARIABLE in os.environ:
        shorten_log()
    if SLOW_STORE_VARIABLE in os.environ:
        slow_down_store()
    from tq.broker.main import main  # import after patching the clock

    sys.exit(main())
