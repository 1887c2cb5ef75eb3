"""Keeps the relay's row locks from blocking producers or other relays, on each database."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from django.db import connections, transaction

from tq.integrations.django.outbox import storage
from tq.integrations.django.transactions import database_alias


@contextmanager
def batch_transaction() -> Iterator[bool]:
    """Run one batch at READ COMMITTED, and yield whether it can lock rows with SKIP LOCKED.

    At stricter levels InnoDB also locks the gap after the last row, which blocks every producer for as long
    as the broker takes, and PostgreSQL fails a relay that meets a row which another has just deleted.
    """
    connection = connections[database_alias()]
    if not connection.settings_dict["AUTOCOMMIT"] and not connection.in_atomic_block:
        connection.set_autocommit(True)  # or nothing would ever commit the deletes
    if not connection.features.has_select_for_update_skip_locked:
        # A transaction would gain nothing, and on SQLite it would block every writer.
        yield False
        return
    is_outermost = connection.get_autocommit()
    with transaction.atomic(connection.alias):
        if is_outermost and _needs_read_committed():
            with connection.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        yield True


def _needs_read_committed() -> bool:
    """Whether the level can be lowered. A statement-based binary log refuses writes at READ COMMITTED."""
    connection = connections[database_alias()]
    if connection.vendor != "mysql":
        return connection.vendor == "postgresql"
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@log_bin AND @@binlog_format = 'STATEMENT'")
        return not cursor.fetchone()[0]


def delete_rows(row_ids: Sequence[int]) -> None:
    """Delete these rows without waiting for a lock on any other."""
    if connections[database_alias()].vendor == "mysql":
        # For a list of ids InnoDB may scan the table, and then waits for every uncommitted row that it meets.
        for row_id in row_ids:
            storage.rows().filter(id=row_id).delete()
    else:
        storage.rows().filter(id__in=row_ids).delete()
