"""Notices tasks that open database connections of their own, so that their executor can be capped.

A pool bounds its own connections. Without one, each slot may hold a connection, and a few workers could take
all that a database allows. The libraries are watched only once the application has imported them.
"""

import sys
import threading
from functools import cache
from typing import Any
from weakref import WeakSet

from tq.app.running import RUNNING
from tq.worker.executors.import_watch import after_import
from tq.worker.executors.threads import HandlerThread
from tq.worker.worker_options import SLOTS_MIN

UNPOOLED_SLOTS_MAX = 8
SQLITE_SLOTS_MAX = SLOTS_MIN
"""The most slots for tasks that use SQLite. It has one writer, so more would only wait for its lock."""
_WATCHES: WeakSet[ConnectionWatch] = WeakSet()


class ConnectionWatch:
    """Notices the database connections that tasks open.

    caps: the most slots for each executor whose tasks have opened a connection. Any thread sets them.
    """

    def __init__(self) -> None:
        self.caps: dict[str, int] = {}
        _WATCHES.add(self)
        _watch_libraries()


@cache
def _watch_libraries() -> None:
    after_import("django.db.backends.signals", _watch_django)
    after_import("sqlalchemy", _watch_sqlalchemy)


def _watch_django() -> None:
    sys.modules["django.db.backends.signals"].connection_created.connect(_on_django_connection)


def _watch_sqlalchemy() -> None:
    sqlalchemy = sys.modules["sqlalchemy"]
    for pool_class in (sqlalchemy.pool.NullPool, sqlalchemy.pool.SingletonThreadPool):
        sqlalchemy.event.listen(pool_class, "connect", lambda *_: _cap_executor(UNPOOLED_SLOTS_MAX))


def _on_django_connection(connection: Any, **_: object) -> None:
    if connection.vendor == "sqlite":
        _cap_executor(SQLITE_SLOTS_MAX)
    elif not connection.settings_dict.get("OPTIONS", {}).get("pool"):
        _cap_executor(UNPOOLED_SLOTS_MAX)


def _cap_executor(slots: int) -> None:
    """Limit the slots of the current task's executor.

    A coroutine's blocking calls run in other threads, which inherit its context.
    """
    is_thread_task = isinstance(threading.current_thread(), HandlerThread)
    if is_thread_task or RUNNING.get(None) is not None:
        executor = "thread" if is_thread_task else "async"
        for watch in list(_WATCHES):
            watch.caps[executor] = min(slots, watch.caps.get(executor, slots))
