"""The outbox relay on a SQLAlchemy connection.

The code is blocking. With an async driver it runs in SQLAlchemy's greenlet, where it can await the broker.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from datetime import timedelta
from itertools import batched
from typing import Any

from sqlalchemy import ColumnElement, Connection, Table, and_, case, func, or_, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.util import await_only

from tq import App, OutcomeUnknown, TqError
from tq.clock import sleep_interruptibly
from tq.integrations.outbox.databases import HAS_STATEMENT_LOG, READ_COMMITTED, sqlite_relay_lock
from tq.integrations.outbox.namespaces import ASK_TIMEOUT_S
from tq.integrations.outbox.ordering import Scan, Status
from tq.integrations.outbox.relay import BATCH_ROWS_MAX, BaseRelay, Destination, Pauses, fitting, submit_rows
from tq.integrations.sqlalchemy.storage import is_autocommit, log
from tq.integrations.sqlalchemy.table import MYSQL_DIALECTS, now
from tq.model.task import TaskSpec

DELETE_ROWS_MAX = 400
"""The most rows that one statement deletes. Each binds two values, and SQLite before 3.32 allows 999."""
EARLIER_ROWS_MAX = 500
"""The most earlier outbox rows that a commit examines for shared `ordered` or `debounce` keys.

Beyond that, it leaves its rows with keys to the relay.
"""
CONTENTION_WAIT_S, CONTENTION_POLL_S = 1.0, 0.01
"""How long a commit waits for another process to submit an earlier row with one of its keys."""
_LEFT_TO_RELAY = "committed tasks stay in the outbox until outbox.relay(engine) runs: %s"


class _LongBacklog(Exception):
    """A commit would have to examine more than EARLIER_ROWS_MAX rows."""


class Relay(BaseRelay):
    """Submits the due rows, over a connection that is not in a transaction."""

    def __init__(self, app: App, table: Table, connection: Connection, pauses: Pauses, scan: Scan) -> None:
        super().__init__(pauses, log, scan)
        self._app = app
        self._table = table
        self._connection = connection
        self._is_mysql = connection.dialect.name in MYSQL_DIALECTS
        self._can_lock = _has_skip_locked(connection)

    @contextmanager
    def _batch(self) -> Iterator[Sequence[Any]]:
        table, connection = self._table, self._connection
        was_autocommit = self._can_lock and is_autocommit(connection)
        try:
            if was_autocommit:  # row locks need a transaction
                connection.execution_options(isolation_level="READ COMMITTED")
            elif self._can_lock:
                self._use_read_committed()
            row_ids = self._claim()
            query = select(table).where(table.c.id.in_(row_ids)).order_by(table.c.id)
            rows = connection.execute(query).all() if row_ids else []
            self._commit_unless_locking()
            yield rows
            connection.commit()
        finally:
            connection.rollback()
            if was_autocommit and not connection.invalidated:
                connection.execution_options(isolation_level="AUTOCOMMIT")

    def _claim(self) -> list[int]:
        """Lock the rows of the next batch, and return their ids."""
        column = self._table.c
        query = select(column.id, func.length(column.spec)).order_by(column.id).limit(BATCH_ROWS_MAX)
        query = query.where(self._is_due(), column.id > self._scan.after_id)
        if self._can_lock:
            query = query.with_for_update(skip_locked=True)
        return self._fit([(row_id, size) for row_id, size in self._connection.execute(query)], BATCH_ROWS_MAX)

    def _is_due(self) -> ColumnElement[bool]:
        column = self._table.c
        is_due = or_(column.retry_at.is_(None), column.retry_at <= now())
        for namespace, queue, is_scheduled in self._pauses.current():
            limit = () if queue is None else (column.queue == queue, column.is_scheduled == is_scheduled)
            is_due &= ~and_(column.namespace == namespace, *limit)
        return is_due

    def _list(self, last_id: int, task_types: set[str] | None) -> Sequence[Any]:
        return self._read(self._listing(last_id, task_types))

    def _listing(self, last_id: int, task_types: set[str] | None) -> Any:
        column = self._table.c
        size, is_due = (
            func.length(column.spec).label("size"),
            case((self._is_due(), 1), else_=0).label("is_due"),
        )
        query = select(column.id, column.task_id, column.namespace, size, is_due).where(column.id <= last_id)
        return query.where(column.task_type.in_(task_types)) if task_types else query

    def _read_specs(self, row_ids: list[int]) -> Sequence[tuple[int, bytes | memoryview]]:
        column = self._table.c
        return self._read(select(column.id, column.spec).where(column.id.in_(row_ids)))

    def _read(self, query: Any) -> Sequence[Any]:
        rows = self._connection.execute(query).all()
        self._commit_unless_locking()
        return rows

    def _lock_debounced(self) -> AbstractContextManager[bool]:
        if self._connection.dialect.name != "sqlite":
            return nullcontext(True)
        return sqlite_relay_lock(self._read(text("PRAGMA database_list"))[0].file)

    def _backend(self, row: Any) -> str:
        return str(row.namespace)

    def _route(self, row: Any) -> tuple[App, str]:
        return self._app, row.namespace

    def _ask_namespace(self, app: App, call_timeout: float) -> str:
        return ask_namespace(app, self._connection, call_timeout)

    def _submit(self, rows: list[Any]) -> None:
        submit_rows(self._submit_tasks, rows)

    def _submit_tasks(self, specs: list[TaskSpec], call_timeout: float) -> None:
        if self._connection.dialect.is_async:
            await_only(self._app.async_client.submit_tasks(specs, call_timeout=call_timeout))
        else:
            self._app.client.submit_tasks(specs, call_timeout=call_timeout)

    def _delete(self, rows: list[Any]) -> None:
        for some in batched(rows, DELETE_ROWS_MAX):
            delete = self._table.delete()
            if not self._can_lock:  # another relay may have deleted a row, and SQLite reuses its id
                delete = delete.where(self._table.c.task_id.in_([row.task_id for row in some]))
            for has_id in self._matching([row.id for row in some]):
                self._connection.execute(delete.where(has_id))
        self._commit_unless_locking()

    def _postpone(self, row: Any, error: str, delay_s: int) -> None:
        column, retry_at = self._table.c, now() + timedelta(seconds=delay_s)
        update = self._table.update().where(column.id == row.id, column.task_id == row.task_id)
        self._connection.execute(update.values(rejections=row.rejections + 1, error=error, retry_at=retry_at))
        self._commit_unless_locking()

    def _matching(self, row_ids: Sequence[int]) -> list[ColumnElement[bool]]:
        """Return the conditions that select these rows.

        For a list of ids InnoDB may scan the table, and then waits for every uncommitted row in it.
        """
        row_id = self._table.c.id
        return [row_id == each for each in row_ids] if self._is_mysql else [row_id.in_(row_ids)]

    def _commit_unless_locking(self) -> None:
        """Commit, unless the transaction holds row locks.

        Without row locks a transaction gains nothing, and on SQLite it would block every writer.
        """
        if not self._can_lock:
            self._connection.commit()

    def _use_read_committed(self) -> None:
        """Set the isolation level READ COMMITTED.

        At stricter levels InnoDB's gap locks block producers, and PostgreSQL fails concurrent relays.
        """
        connection = self._connection
        if not connection.dispatch.begin:
            if not (self._is_mysql and connection.exec_driver_sql(HAS_STATEMENT_LOG).scalar()):
                connection.exec_driver_sql(READ_COMMITTED)
            return
        # After a query by a `begin` listener the level cannot be changed, so use the driver's cursor first.
        with closing(connection.connection.cursor()) as cursor:
            if self._is_mysql:
                cursor.execute(HAS_STATEMENT_LOG)
            if not (self._is_mysql and cursor.fetchall()[0][0]):
                cursor.execute(READ_COMMITTED)
        connection.begin()
        if not self._is_mysql:
            try:
                connection.exec_driver_sql(READ_COMMITTED)  # the listener may have set another
            except DBAPIError:
                connection.rollback()  # it has also queried, so the batch runs at its level


class CommitRelay(Relay):
    """Submits the rows of one committed transaction, while its caller waits.

    It takes along the earlier rows that share a key with them.
    """

    def run(self, row_ids: list[int]) -> None:
        """Submit the rows of a commit. Raises only database errors."""
        self._left = sorted(row_ids)
        self._earlier: list[int] = []
        own, waited_s = set(row_ids), 0.0
        retried: set[int] = set()
        while self._left and all(each.queue is not None for each in self._pauses.current()):
            submitted, started_s = self.submitted, time.monotonic()
            self.run_batch()
            if any(self._waiting.get(row_id) is Status.STALLED for row_id in own & self._keys.keys()):
                log.warning(_LEFT_TO_RELAY, "earlier tasks with their key may still be there")
            again = {row_id for row_id, status in self._waiting.items() if status is Status.BUSY}
            again.update(self._deferred_ids)
            self._left, self._earlier = sorted((own & again).union(self._left)), sorted(again - own)
            if self.submitted == submitted and not retried.isdisjoint(self._left):
                self._sleep(CONTENTION_POLL_S)
                waited_s += time.monotonic() - started_s
                if waited_s >= CONTENTION_WAIT_S:
                    self._give_up(retried)
            retried |= own & again

    def _give_up(self, row_ids: set[int]) -> None:
        """Leave these rows to the relay.

        The other process is probably waiting for the broker, so the next commits do not wait either.
        """
        self._left, self._earlier = [each for each in self._left if each not in row_ids], []
        for row in self._rows:
            if row.id in row_ids:
                self._pauses.add(self._queue(row), 0)
        log.warning(_LEFT_TO_RELAY, "another process is still submitting earlier tasks with their key")

    def _sleep(self, seconds: float) -> None:
        if self._connection.dialect.is_async:
            await_only(asyncio.sleep(seconds))
        else:
            sleep_interruptibly(seconds)  # the lock is in another process, so it can only be polled

    def _claim(self) -> list[int]:
        """Lock the commit's rows and return their ids, waiting for any relay that holds one.

        The task then exists when the commit returns. Others' rows are locked afterwards and without waiting,
        so that two commits cannot deadlock.
        """
        wanted = self._left[:BATCH_ROWS_MAX]
        sizes = self._lock(wanted, skip_locked=False)
        sizes = sorted(sizes + self._lock(self._earlier[:BATCH_ROWS_MAX], skip_locked=True))
        row_ids = fitting(sizes[:BATCH_ROWS_MAX])
        last_id = min(row_ids[-1], wanted[-1]) if len(row_ids) < len(sizes) else wanted[-1]
        self._left = [row_id for row_id in self._left if row_id > last_id]
        return row_ids

    def _lock(self, row_ids: list[int], skip_locked: bool) -> list[tuple[int, int]]:
        column = self._table.c
        query = select(column.id, func.length(column.spec)).order_by(column.id)
        if self._can_lock:
            query = query.with_for_update(skip_locked=skip_locked)
        return [
            (row_id, size)
            for has_id in (self._matching(row_ids) if row_ids else ())
            for row_id, size in self._connection.execute(query.where(has_id))
        ]

    def _find_waiting(self, rows: list[Any], locks: ExitStack) -> dict[int, Status]:
        self._rows = rows
        try:
            return super()._find_waiting(rows, locks)
        except _LongBacklog:
            return {row.id: Status.STALLED for row in rows}

    def _list(self, last_id: int, task_types: set[str] | None) -> Sequence[Any]:
        rows_max = EARLIER_ROWS_MAX + len(self._rows)
        listed = self._read(self._listing(last_id, task_types).limit(rows_max + 1))
        if len(listed) > rows_max:
            raise _LongBacklog
        return listed

    def _ask_namespace(self, app: App, call_timeout: float) -> str:
        return super()._ask_namespace(
            app, ASK_TIMEOUT_S
        )  # the caller must not wait for a broker that is down

    def _submit(self, rows: list[Any]) -> None:
        submit_rows(self._submit_tasks, rows, retry_on=(OutcomeUnknown,))  # a broker that is slow, not down

    def _skip(self, destination: Destination) -> None:
        """Skip a destination without a pause.

        Each row is claimed only once, and a pause would hold back the following commits.
        """

    def _pause(self, destination: Destination, error: TqError) -> None:
        self._pauses.add(destination, error.retry_after_ms / 1000)
        log.warning(_LEFT_TO_RELAY, error.text)


def ask_namespace(app: App, connection: Connection, call_timeout: float) -> str:
    """Ask the broker for the App's namespace, without blocking the event loop of an async connection."""
    if connection.dialect.is_async:
        return await_only(app.async_client.namespace(call_timeout=call_timeout))
    return app.client.namespace(call_timeout=call_timeout)


def _has_skip_locked(connection: Connection) -> bool:
    dialect = connection.dialect
    if dialect.name not in MYSQL_DIALECTS:
        return dialect.name == "postgresql"
    return (dialect.server_version_info or ()) >= ((10, 6) if getattr(dialect, "is_mariadb", False) else (8,))
