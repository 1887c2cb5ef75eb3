"""What both outboxes must know about particular databases."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from threading import Lock

from tq import BadRequest

READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
HAS_STATEMENT_LOG = "SELECT @@log_bin AND @@binlog_format = 'STATEMENT'"
"""SQL that finds a statement-based binary log, with which MySQL and MariaDB refuse READ COMMITTED writes."""
IS_NOT_SERIALIZABLE = "current_setting('transaction_isolation') <> 'serializable'"
"""The SQL condition that the transaction is not serializable.

At that level, PostgreSQL would fail overlapping transactions that read the outbox to renumber rows.
"""
NOT_RENUMBERED = "tasks with an ordered or debounce key keep the order of their sends, not of the commits: %s"
SCHEMAS_OF_TABLE = (
    "SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE relkind = 'r'"
)
"""PostgreSQL's query for the schemas that have a table. Add a condition on `pg_class`."""

_STATEMENT_BYTES_MAX = 16 * 1024
"""The most bytes of an insert statement, apart from the task in its `spec` column."""
_SMALL_SPEC_BYTES = 256 * 1024
"""The size of a task that fits a packet of 1 MiB, the smallest default of any server."""
_LOCK_SUFFIX = "-tq-lock"
_in_memory_lock = Lock()


def split_for_mysql(spec: bytes, ask: Callable[[str], int]) -> list[bytes]:
    """Return parts that each fit a statement, in which drivers send bytes as hexadecimal.

    ask: runs a query for one number. Raises BadRequest if the server could not return the whole value.
    """
    if len(spec) <= _SMALL_SPEC_BYTES:
        return [spec]
    packet_bytes = ask("SELECT @@max_allowed_packet")
    room = packet_bytes - _STATEMENT_BYTES_MAX
    if len(spec) > room:
        raise BadRequest(
            f"a task of {len(spec):,} bytes does not fit the database's max_allowed_packet of "
            f"{packet_bytes:,}; raise that to 16M, or send smaller arguments"
        )
    return [spec[start : start + room // 2] for start in range(0, len(spec), room // 2)]


@contextmanager
def sqlite_relay_lock(database_path: str) -> Iterator[bool]:
    """Try to become the only relay that submits debounced rows, and yield whether that succeeded.

    SQLite has no row locks, and its write lock would block the application during a submit. So this locks an
    empty database beside it. database_path: empty for a database in memory.
    """
    if not database_path:
        is_locked = _in_memory_lock.acquire(blocking=False)
        try:
            yield is_locked
        finally:
            if is_locked:
                _in_memory_lock.release()
        return
    with closing(sqlite3.connect(database_path + _LOCK_SUFFIX, timeout=0, isolation_level=None)) as lock:
        try:
            lock.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                raise
        yield lock.in_transaction
