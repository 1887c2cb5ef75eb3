"""Rolls back the SQLAlchemy transactions that the thread of a stopped task has begun and left open.

`except Exception` does not catch Stopped, so the thread's next task would otherwise commit them.
"""

from __future__ import annotations

import gc
import sys
import threading
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Any
from weakref import WeakSet

from tq.worker.executors.import_watch import after_import


class _Begun(threading.local):
    def __init__(self) -> None:
        self.transactions: WeakSet[Any] = WeakSet()
        """It outlasts a task, since a stopped task may have continued the transaction of an earlier one."""
        self.has_used_sqlite = False


_BEGUN = _Begun()


@cache
def watch_sessions() -> None:
    """Record which thread begins each transaction, from the moment the application imports SQLAlchemy."""
    after_import("sqlalchemy.orm", _listen)


def roll_back_sessions() -> None:
    """Roll back this thread's open transactions. If that fails, close their connections instead."""
    transactions = list(_BEGUN.transactions)
    if _BEGUN.has_used_sqlite:
        gc.collect()  # an unfinished cursor in a reference cycle keeps its lock through a rollback or a close
    for transaction in transactions:
        with suppress(Exception):  # the thread must go on to report its attempt
            session = transaction.session
            if session.get_transaction() is transaction and not _is_async(session):
                try:
                    session.rollback()
                except Exception:  # noqa: BLE001  Stopped may have left the session in any state
                    session.invalidate()


def _listen() -> None:
    session_class = import_module("sqlalchemy.orm").Session
    listen = import_module("sqlalchemy.event").listen
    listen(session_class, "after_transaction_create", _record)
    listen(session_class, "after_begin", _record_connection)


def _record(session: Any, transaction: Any) -> None:
    _BEGUN.transactions.add(transaction)


def _record_connection(session: Any, transaction: Any, connection: Any) -> None:
    _BEGUN.transactions.add(transaction)  # an earlier stop may have interrupted `_record`
    if connection.dialect.name == "sqlite":
        _BEGUN.has_used_sqlite = True


def _is_async(session: Any) -> bool:
    """Whether the session belongs to an AsyncSession, which only its event loop can roll back."""
    extension = sys.modules.get("sqlalchemy.ext.asyncio")
    return extension is not None and extension.async_session(session) is not None
