"""Middleware that gives each task the database connection handling of a Django request."""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any
from weakref import WeakSet

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import Error, close_old_connections, connections, reset_queries

from tq.app.framework.running import AsyncCall, SyncCall, TaskContext, before_warm_waits, may_stay_warm


class _WarmConnections(ExitStack):
    """Releases this thread's database connections before a task waits on its worker (a warm wait).

    The end of the run would release them too.
    """

    def __init__(self, close: Callable[[], None]) -> None:
        super().__init__()
        self._close = close
        self._cursors: WeakSet[Any] = WeakSet()
        for connection in connections.all():
            self.enter_context(connection.execute_wrapper(self._note_cursor))

    def release(self) -> bool:
        """Return the connections before a warm wait, and return True if a transaction is open.

        A connection also stays while `iterator` reads from it.
        """
        opened = [each for each in connections.all(initialized_only=True) if each.connection is not None]
        if any(each.in_atomic_block or not each.autocommit for each in opened):
            return True
        if opened and not self._cursors:
            self._close()
        reset_queries()
        return False

    def _note_cursor(self, execute: Any, sql: str, params: Any, many: bool, context: dict[str, Any]) -> Any:
        self._cursors.add(context["cursor"])
        return execute(sql, params, many, context)


def clean_connections(call: SyncCall, context: TaskContext) -> object:
    """Close this thread's connections before and after a task if they are broken or past CONN_MAX_AGE."""
    reset_queries()
    _close_stale()
    _close_unusable()
    try:
        if not may_stay_warm(context):
            return call()
        with _WarmConnections(_close_stale) as warm:
            before_warm_waits(context, warm.release)
            return call()
    finally:
        # A stop request can interrupt the driver or `atomic` at any instruction.
        if context.cancelled:
            discard_connections()
        else:
            _close_stale()


async def clean_connections_async(call: AsyncCall, context: TaskContext) -> object:
    """Run the task's ORM calls in a thread of its own, as Django does for an ASGI request.

    In asgiref's default thread all tasks would share one connection, and closing it after one task would
    break the cursors of the others.
    """
    async with ThreadSensitiveContext():  # type: ignore[no-untyped-call, unused-ignore]
        try:
            if may_stay_warm(context):  # the thread ends with the run, so nothing needs to be undone
                warm = await sync_to_async(_WarmConnections)(discard_connections)
                before_warm_waits(context, sync_to_async(warm.release))
            return await call()
        finally:
            await sync_to_async(discard_connections)()


def discard_connections() -> None:
    """Close this thread's connections and forget their state. Open transactions are rolled back."""
    for connection in connections.all(initialized_only=True):
        with suppress(Error):
            connection.close()
        # Closed inside `atomic`, it would refuse to reconnect until that block exits.
        if connection.in_atomic_block:
            del connections[connection.alias]


def _close_stale() -> None:
    """Close stale database connections.

    Never raises a database error, which would make a task that has succeeded run again.
    """
    if not any(each.in_atomic_block for each in connections.all(initialized_only=True)):
        with suppress(Error):
            close_old_connections()
            return
    discard_connections()


def _close_unusable() -> None:
    """Check persistent connections even without CONN_HEALTH_CHECKS: the task may have no retry to spend."""
    for connection in connections.all(initialized_only=True):
        is_unchecked = (
            connection.connection is not None and not connection.settings_dict["CONN_HEALTH_CHECKS"]
        )
        if is_unchecked and not connection.is_usable():
            with suppress(Error):
                connection.close()
