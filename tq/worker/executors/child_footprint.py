"""Tells the worker what one more child process would cost: its memory, and its database connections."""

import sys
import time
from collections.abc import Callable
from enum import IntEnum
from typing import Any, NamedTuple

from tq import host
from tq.worker.executors.import_watch import after_import

SQL_DRIVERS = (
    "MySQLdb",
    "aiomysql",
    "asyncmy",
    "asyncpg",
    "mariadb",
    "mssql_python",
    "mysql.connector",
    "oracledb",
    "pg8000",
    "psycopg",
    "psycopg2",
    "pymssql",
    "pymysql",
    "pyodbc",
)
"""The modules of SQL drivers.

No pool spans processes, so each child that has imported one of these may hold a connection.
"""
MEASURE_INTERVAL_S = 1.0


class DatabaseUse(IntEnum):
    """How a child uses databases. A higher value allows fewer children."""

    NONE = 0
    CONNECTION = 1
    CONTENDED = 2
    """The child uses SQLite, which has one writer, or Django's pool, which opens several connections."""


class Footprint(NamedTuple):
    """The most memory that one child has used, and its `DatabaseUse`."""

    peak_bytes: int = 0
    database: int = DatabaseUse.NONE


class FootprintWatch:
    """Measures what a child's tasks use.

    Runs in a child. Create it before the App is imported, which may already connect.
    """

    def __init__(self) -> None:
        self._database = DatabaseUse.NONE
        self._reported = Footprint()
        self._measured_types: set[str] = set()
        self._measured_s = 0.0
        after_import("django.db.backends.signals", self._watch_django)
        after_import("sqlalchemy", self._watch_sqlalchemy)

    def report(self, task_type: str, send: Callable[[int, int], None]) -> None:
        """Send the worker this child's memory and database use, if changed. Call after each task.

        It is sent at once for a new task type or database, and otherwise soon.
        """
        if not self._database and not sys.modules.keys().isdisjoint(SQL_DRIVERS):
            self._note(DatabaseUse.CONNECTION)
        now_s = time.monotonic()
        is_due = now_s - self._measured_s >= MEASURE_INTERVAL_S or task_type not in self._measured_types
        if not is_due and self._database == self._reported.database:
            return
        self._measured_s = now_s
        self._measured_types.add(task_type)
        if (footprint := Footprint(host.peak_rss_bytes(), int(self._database))) != self._reported:
            self._reported = footprint
            send(*footprint)

    def _note(self, use: DatabaseUse) -> None:
        self._database = max(self._database, use)

    def _watch_django(self) -> None:
        sys.modules["django.db.backends.signals"].connection_created.connect(self._on_django_connection)

    def _watch_sqlalchemy(self) -> None:
        sqlalchemy = sys.modules["sqlalchemy"]
        sqlalchemy.event.listen(sqlalchemy.pool.Pool, "connect", self._on_sqlalchemy_connection)

    def _on_django_connection(self, connection: Any, **_: object) -> None:
        is_contended = connection.vendor == "sqlite" or connection.settings_dict.get("OPTIONS", {}).get(
            "pool"
        )
        self._note(DatabaseUse.CONTENDED if is_contended else DatabaseUse.CONNECTION)

    def _on_sqlalchemy_connection(self, connection: object, _record: object) -> None:
        sqlite = sys.modules.get("sqlite3")
        is_sqlite = sqlite is not None and isinstance(connection, sqlite.Connection)
        self._note(DatabaseUse.CONTENDED if is_sqlite else DatabaseUse.CONNECTION)
