"""Follows a session, to learn which outbox rows it has committed."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from tq import BadRequest


def sync_session_of(given: object) -> Session:
    """Unwrap a scoped or async session, without importing the asyncio extension, which needs greenlet."""
    session = given() if callable(given) and hasattr(given, "session_factory") else given
    session = getattr(session, "sync_session", session)
    if not isinstance(session, Session):
        raise BadRequest(f"outbox.send needs a Session or an AsyncSession, not a {type(given).__name__}")
    return session


class CommitWatcher:
    """Reports the rows that a session inserted, once it has committed and released its connections.

    Some may have been rolled back with a savepoint, so only the database can tell which exist.
    """

    def __init__(self, session: Session, on_commit: Callable[[Connection, list[int]], None]) -> None:
        self._on_commit = on_commit
        self._row_ids: dict[Connection, list[int]] = {}
        self._has_committed = False
        event.listen(session, "after_commit", self._committed)
        event.listen(session, "after_transaction_end", self._ended)

    def add(self, connection: Connection, row_id: int) -> None:
        self._row_ids.setdefault(connection, []).append(row_id)

    def _committed(self, session: Session) -> None:
        self._has_committed = not session.in_nested_transaction()

    def _ended(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is not None:
            return
        inserted, self._row_ids = self._row_ids, {}
        has_committed, self._has_committed = self._has_committed, False
        for connection, row_ids in inserted.items() if has_committed else ():
            # The session may only have joined a transaction, which its owner can still roll back.
            if not connection.in_transaction():
                self._on_commit(connection, row_ids)
