"""Tells which database connections have an open transaction, and in which a step has left a write.

It finds those of SQLAlchemy and Django by itself. One of sqlite3 or psycopg must be among a step's inputs.
It imports none of these libraries unless the application has.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

from tq.app import session_writes
from tq.app.session_writes import WRITING_SQL

_DRIVER_CLASSES = {
    "sqlite3": ("Connection", "Cursor"),
    "aiosqlite": ("Connection",),
    "psycopg": ("Connection", "AsyncConnection", "Cursor", "AsyncCursor"),
    "psycopg2.extensions": ("connection", "cursor"),
}
_IN_TRANSACTION = 2
"""libpq's status of an idle connection whose transaction is open and has not failed."""
_WRITES_QUERY = (
    "SELECT CASE WHEN txid_current_if_assigned() IS NOT NULL THEN (SELECT txid_current_if_assigned() || ' '"
    " || nullif(sum(n_tup_ins + n_tup_upd + n_tup_del), 0) FROM pg_stat_xact_all_tables) END"
)


def driver_classes() -> tuple[type, ...]:
    """Return the classes of the loaded drivers' connections and cursors."""
    loaded = [(sys.modules.get(module), names) for module, names in _DRIVER_CLASSES.items()]
    return tuple(getattr(module, name) for module, names in loaded for name in names if hasattr(module, name))


def has_framework() -> bool:
    return "sqlalchemy" in sys.modules or "django.db" in sys.modules


def has_open_transaction(attempt: object, connections: Iterable[Any]) -> bool:
    """Whether an attempt has a transaction open, even one that has only read.

    connections: those of drivers, or their cursors, that its steps have got.
    """
    has_sqlalchemy = "sqlalchemy" in sys.modules and session_writes.has_open_transaction(attempt)
    return has_sqlalchemy or bool(_open_in_django()) or any(map(_is_open, map(_connection_of, connections)))


@contextmanager
def noting_uncommitted(
    connections: Iterable[Any], is_shared: Callable[[object], bool], *, owns_thread: bool
) -> Iterator[list[Any]]:
    """Yield a list that, after the block, has the sessions and connections that hold a write of the block.

    connections: as in `has_open_transaction`. owns_thread: see `noting_writers`.
    is_shared: whether other tasks may use one of `connections`, so that a write may be theirs.
    """
    found: list[Any] = []
    writers: list[Any] = []
    marks = [(each, _mark_of_writes(each), _is_open(each)) for each in map(_connection_of, connections)]
    with ExitStack() as stack:
        if "sqlalchemy" in sys.modules:
            writers = stack.enter_context(
                session_writes.noting_writers(owns_thread=owns_thread, with_core=True)
            )
        for connection in _open_in_django():
            stack.enter_context(connection.execute_wrapper(partial(_note_django_write, found)))
        yield found
    found[:] = [each for each in _open_in_django() if each in found] if found else ()
    found += [each for each in writers if _may_hold_writes(each)]
    for each, before, was_open in marks:
        if _mark_of_writes(each) not in (None, before) and _has_lock(each, was_open) and not is_shared(each):
            found.append(each)


def roll_back(uncommitted: Iterable[Any]) -> None:
    """Roll back what `noting_uncommitted` has found, apart from what only an event loop can."""
    for each in uncommitted:
        if hasattr(each, "in_atomic_block") and each.in_atomic_block:
            each.set_rollback(True)
        elif hasattr(each, "get_transaction"):
            session_writes.roll_back([each])
        elif not hasattr(each, "__aenter__"):
            with suppress(Exception):  # psycopg refuses inside `transaction()`, which the error then leaves
                each.rollback()


# Django


def _open_in_django() -> list[Any]:
    """Return this thread's connections with an open transaction. That around a test does not count."""
    django = sys.modules.get("django.db")
    return [
        each
        for each in (django.connections.all(initialized_only=True) if _is_configured(django) else ())  # type: ignore[union-attr]
        if each.connection is not None
        and (
            not all(block._from_testcase for block in each.atomic_blocks)
            if each.in_atomic_block
            else not each.autocommit
        )
    ]


def _is_configured(django: object) -> bool:
    return hasattr(django, "connections") and sys.modules["django.conf"].settings.configured


def _note_django_write(
    found: list[Any], execute: Any, sql: str, params: Any, many: bool, context: Any
) -> Any:
    result = execute(sql, params, many, context)
    if isinstance(sql, str) and WRITING_SQL.match(sql):
        found.append(context["connection"])
    return result


# Drivers


def _may_hold_writes(writer: Any) -> bool:
    """Whether a writer of SQLAlchemy's has a transaction in its database too, unlike with AUTOCOMMIT."""
    if not hasattr(writer, "dialect"):  # a session
        return True
    pooled = writer.connection
    if isinstance(pooled.driver_connection, driver_classes()):
        return _is_open(pooled.driver_connection)
    return writer.get_execution_options().get("isolation_level") != "AUTOCOMMIT" and (
        getattr(pooled.dbapi_connection, "autocommit", False) is not True
    )


def _connection_of(value: Any) -> Any:
    return value.connection if hasattr(value, "fetchone") else value


def _is_open(connection: Any) -> bool:
    with suppress(Exception):  # it is closed
        if hasattr(type(connection), "in_transaction"):
            return bool(connection.in_transaction)
        return bool(connection.info.transaction_status == _IN_TRANSACTION)
    return False


def _mark_of_writes(connection: Any) -> object:
    """Return a value that changes with each write, or None if the connection has no uncommitted one."""
    with suppress(Exception):  # it is closed, or belongs to another thread
        if hasattr(type(connection), "total_changes"):
            return connection.total_changes
        if not _is_open(connection):
            return None
        if not hasattr(connection, "pgconn"):
            with connection.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor) as cursor:
                cursor.execute(_WRITES_QUERY)
                return cursor.fetchone()[0]
        if connection.info.vendor == "PostgreSQL":
            with nullcontext() if hasattr(connection, "__aenter__") else connection.lock:
                return connection.pgconn.exec_(_WRITES_QUERY.encode()).get_value(0, 0)
    return None


def _has_lock(connection: Any, was_open: bool) -> bool:
    """Whether a connection that has written is still in that transaction.

    With `autocommit=False`, sqlite3 opens another at each commit. But it refuses a backup during a write.
    """
    if not (was_open and hasattr(type(connection), "total_changes")):
        return _is_open(connection)
    sqlite = sys.modules["sqlite3"]
    try:
        if connection.autocommit is not False:
            return _is_open(connection)
    except AttributeError, sqlite.ProgrammingError:  # only aiosqlite's own thread can read the mode
        return False

    def stop(status: int, *_: int) -> None:
        raise InterruptedError(status)

    try:
        with closing(sqlite.connect(":memory:")) as target:
            connection.backup(target, pages=1, progress=stop)
    except InterruptedError as answer:
        return answer.args[0] in (sqlite.SQLITE_BUSY, sqlite.SQLITE_LOCKED)
    return False
