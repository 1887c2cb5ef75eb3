"""The outbox relay on a SQLAlchemy connection.

The code is blocking. With an async driver it runs in SQLAlchemy's greenlet, where it can await the broker.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from sqlalchemy import ColumnElement, Connection, Table, and_, func, or_, select
from sqlalchemy.util import await_only

from tq import App, OutcomeUnknown, TqError
from tq.integrations.outbox.namespaces import ASK_TIMEOUT_S
from tq.integrations.outbox.relay import BATCH_ROWS_MAX, BaseRelay, Destination, Pauses, fitting, submit_rows
from tq.integrations.sqlalchemy.table import MYSQL_DIALECTS, now
from tq.task import TaskSpec

log = logging.getLogger("tq.sqlalchemy.relay")


class Relay(BaseRelay):
    """Submits the due rows, over a connection that is not in a transaction."""

    def __init__(self, app: App, table: Table, connection: Connection, pauses: Pauses) -> None:
        super().__init__(pauses, log)
        self._app = app
        self._table = table
        self._connection = connection
        self._is_mysql = connection.dialect.name in MYSQL_DIALECTS
        self._can_lock = _has_skip_locked(connection)

    @contextmanager
    def _batch(self) -> Iterator[Sequence[Any]]:
        table, connection = self._table, self._connection
        try:
            if self._can_lock:
                self._use_read_committed()
            row_ids = self._claim()
            query = select(table).where(table.c.id.in_(row_ids)).order_by(table.c.id)
            rows = connection.execute(query).all() if row_ids else []
            self._commit_unless_locking()
            yield rows
            connection.commit()
        finally:
            connection.rollback()

    def _claim(self) -> list[int]:
        """Lock the rows of the next batch, and return their ids."""
        column = self._table.c
        query = select(column.id, func.length(column.spec)).order_by(column.id).limit(BATCH_ROWS_MAX)
        query = query.where(or_(column.retry_at.is_(None), column.retry_at <= now()))
        for namespace, queue, is_scheduled in self._pauses.current():
            limit = () if queue is None else (column.queue == queue, column.is_scheduled == is_scheduled)
            query = query.where(~and_(column.namespace == namespace, *limit))
        if self._can_lock:
            query = query.with_for_update(skip_locked=True)
        return fitting([(row_id, size) for row_id, size in self._connection.execute(query)])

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
        delete = self._table.delete()
        if not self._can_lock:  # another relay may have deleted a row, and SQLite reuses its id
            delete = delete.where(self._table.c.task_id.in_([row.task_id for row in rows]))
        for has_id in self._matching([row.id for row in rows]):
            self._connection.execute(delete.where(has_id))
        self._commit_unless_locking()

    def _postpone(self, row: Any, error: str, delay_s: int) -> None:
        column, retry_at = self._table.c, now() + timedelta(seconds=delay_s)
        update = self._table.update().where(column.id == row.id, column.task_id == row.task_id)
        self._connection.execute(update.values(rejections=row.rejections + 1, error=error, retry_at=retry_at))
        self._commit_unless_locking()

    def _matching(self, row_ids: Sequence[int]) -> list[ColumnElement[bool]]:
        """For a list of ids InnoDB may scan the table, and then waits for every uncommitted row in it."""
        row_id = self._table.c.id
        return [row_id == each for each in row_ids] if self._is_mysql else [row_id.in_(row_ids)]

    def _commit_unless_locking(self) -> None:
        """Without row locks a transaction gains nothing, and on SQLite it would block every writer."""
        if not self._can_lock:
            self._connection.commit()

    def _use_read_committed(self) -> None:
        """At stricter levels InnoDB's gap locks block producers, and PostgreSQL fails concurrent relays."""
        execute = self._connection.exec_driver_sql
        # A statement-based binary log refuses writes at this level.
        if not (self._is_mysql and execute("SELECT @@log_bin AND @@binlog_format = 'STATEMENT'").scalar()):
            execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")


class CommitRelay(Relay):
    """Submits the rows of one committed transaction, while its caller waits."""

    def run(self, row_ids: list[int]) -> None:
        """Raises only database errors."""
        self._left = sorted(row_ids)
        while self._left and all(each.queue is not None for each in self._pauses.current()):
            self.run_batch()

    def _claim(self) -> list[int]:
        """Wait for a relay that holds one of the rows, so that the task exists when the commit returns."""
        column, wanted = self._table.c, self._left[:BATCH_ROWS_MAX]
        query = select(column.id, func.length(column.spec)).order_by(column.id)
        if self._can_lock:
            query = query.with_for_update()
        sizes = [
            (row_id, size)
            for has_id in self._matching(wanted)
            for row_id, size in self._connection.execute(query.where(has_id))
        ]
        row_ids = fitting(sizes)
        last_id = row_ids[-1] if len(row_ids) < len(sizes) else wanted[-1]
        del self._left[: wanted.index(last_id) + 1]
        return row_ids

    def _ask_namespace(self, app: App, call_timeout: float) -> str:
        return super()._ask_namespace(
            app, ASK_TIMEOUT_S
        )  # the caller must not wait for a broker that is down

    def _submit(self, rows: list[Any]) -> None:
        submit_rows(self._submit_tasks, rows, retry_on=(OutcomeUnknown,))  # a broker that is slow, not down

    def _skip(self, destination: Destination) -> None:
        """Each row is claimed only once, and a pause would hold back the following commits."""

    def _pause(self, destination: Destination, error: TqError) -> None:
        self._pauses.add(destination, error.retry_after_ms / 1000)
        log.warning("committed tasks stay in the outbox until outbox.relay(engine) runs: %s", error.text)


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
