"""Keeps the relay's row locks from blocking producers or other relays, on each database."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

from django.db import connections, transaction

from tq.integrations.django.database_setting import database_alias
from tq.integrations.django.outbox import storage
from tq.integrations.outbox.databases import HAS_STATEMENT_LOG, READ_COMMITTED, sqlite_relay_lock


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
        if is_outermost and connection.vendor in ("postgresql", "mysql"):
            # The driver's own cursor: after a query by an execute wrapper, the level could not be changed.
            with connection.wrap_database_errors, connection.connection.cursor() as cursor:
                if connection.vendor == "mysql":
                    cursor.execute(HAS_STATEMENT_LOG)
                if connection.vendor != "mysql" or not cursor.fetchone()[0]:
                    cursor.execute(READ_COMMITTED)
        yield True


def lock_debounced() -> AbstractContextManager[bool]:
    connection = connections[database_alias()]
    if connection.vendor != "sqlite":
        return nullcontext(True)
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA database_list")
        return sqlite_relay_lock(cursor.fetchall()[0][2])


def delete_rows(row_ids: Sequence[int]) -> None:
    """Delete these rows without waiting for a lock on any other."""
    if connections[database_alias()].vendor == "mysql":
        # For a list of ids InnoDB may scan the table, and then waits for every uncommitted row that it meets.
        for row_id in row_ids:
            storage.rows().filter(id=row_id).delete()
    else:
        storage.rows().filter(id__in=row_ids).delete()
