"""Follows a session, so that each row that it is given shares the fate of the right transaction.

| The session's transaction is | The row |
|---|---|
| Open, or not begun | Is added like any object. If a flush is running, it is inserted when that ends. |
| Committed, and its listeners are running | Is committed on its own, before `commit` returns |
| Rolled back, closed or prepared, and has not ended | Is refused |

SQLAlchemy has no public way to tell these apart. A test of every session event covers the private attributes.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from typing import Any
from weakref import ref

from sqlalchemy import Connection, Engine, Table, event, update
from sqlalchemy.orm import Session, SessionTransaction

from tq import BadRequest
from tq.integrations.sqlalchemy.storage import StoredRow

Insert = Callable[[Connection, Any], StoredRow]
Submit = Callable[[Connection, list[StoredRow]], None]

_ROWS, _COMMITTED, _ENDED = "_tq_rows", "_tq_committed", "_tq_ended"
"""The names of the attributes that tq sets on a session, since applications may clear its `info`.

The last two refer weakly to transactions.
"""
_ROLLED_BACK = (
    "outbox.send cannot use a transaction that was rolled back or closed; send after session.rollback() has "
    "returned and commit, or use f.send(...), which needs no transaction"
)
_REFUSALS = {
    "DEACTIVE": _ROLLED_BACK,
    "CLOSED": _ROLLED_BACK,
    "PREPARED": "outbox.send cannot add to a transaction that is prepared or committing; send before that, "
    "for example in a before_commit listener",
}


def sync_session_of(given: object) -> Session:
    """Unwrap a scoped or async session, without importing the asyncio extension, which needs greenlet."""
    session = given() if callable(given) and hasattr(given, "session_factory") else given
    session = getattr(session, "sync_session", session)
    if not isinstance(session, Session):
        raise BadRequest(
            f"outbox.send needs a Connection, a Session or an AsyncSession, not a {type(given).__name__}"
        )
    return session


def writer_of(session: Session, target: Table | type) -> Engine | Connection:
    """Return the bind on which the session writes to a table or model. Raises UnboundExecutionError.

    SQLAlchemy's recipes for a routing session recognize a write by `_flushing` or by an update, but not by an
    insert.
    """
    was_flushing = session._flushing
    session._flushing = True
    try:
        return session.get_bind(None if isinstance(target, Table) else target, clause=update(target))
    finally:
        session._flushing = was_flushing


class SessionRows:
    """The rows that one outbox has given to one session."""

    def __init__(self, insert: Insert, submit: Submit) -> None:
        self._insert = insert
        self._submit = submit
        self._unflushed: dict[Any, SessionTransaction | None] = {}
        self._late: list[Any] = []
        self._inserted: dict[Connection, list[StoredRow]] = {}
        """The rows that were inserted.

        Some may have been rolled back with a savepoint, so only the database can tell which exist.
        """

    @classmethod
    def of(cls, session: Session, outbox: object, insert: Insert, submit: Submit) -> SessionRows:
        by_outbox: dict[object, SessionRows] = vars(session).setdefault(_ROWS, {})
        return by_outbox.get(outbox) or by_outbox.setdefault(outbox, cls(insert, submit))

    def add(self, session: Session, row: Any) -> None:
        """Add an outbox row to the session. Raises BadRequest if the row would be lost."""
        transaction = _innermost(session) or _ending(session)
        state = transaction._state.name if transaction else ""
        if transaction and transaction is _recorded(session, _COMMITTED):
            self._late.append(row)
            if not session.in_transaction():
                self._commit_late(session)
        elif state in _REFUSALS:
            raise BadRequest(_REFUSALS[state])
        else:
            if self._unflushed and next(reversed(self._unflushed)) not in session:
                self.restore(session)
            session.add(row, _warn=False)  # the warning is about adding during a flush
            owner = _innermost(session)
            if owner and state == "COMMITTED":  # a savepoint that has just been released
                owner = _boundary(owner.parent)
            self._unflushed[row] = owner
            if (ending := _ending(session)) and ending.parent and not ending.nested:
                self.finish_flush(session)  # the flush has no later event

    def inserted(self, connection: Connection, row: Any, stored: StoredRow) -> None:
        self._unflushed.pop(row, None)
        self._inserted.setdefault(connection, []).append(stored)

    def restore(self, session: Session) -> None:
        """Add the rows again that `expunge_all` has removed."""
        for row in self._unflushed_in(_innermost(session)):
            session.add(row, _warn=False)

    def finish_flush(self, session: Session) -> None:
        """Insert the rows that the flush's listeners sent. A savepoint that begins next must not own them."""
        for row in self._unflushed_in(_innermost(session)):
            connection = session.connection(bind_arguments={"mapper": type(row)})
            self.inserted(connection, row, self._insert(connection, row))
            if row in session:
                session.expunge(row)

    def forget(self, savepoint: SessionTransaction) -> None:
        for row in self._unflushed_in(savepoint):
            del self._unflushed[row]

    def end(self, session: Session, has_committed: bool) -> None:
        """Finish the rows once the outermost transaction has released its connections."""
        inserted, self._inserted, self._unflushed = self._inserted, {}, {}
        for connection, rows in inserted.items() if has_committed else ():
            # The session may only have joined a transaction, which its owner can still roll back.
            if not connection.in_transaction():
                self._submit(connection, rows)
        self._commit_late(session)

    def _unflushed_in(self, transaction: SessionTransaction | None) -> list[Any]:
        return [row for row, owner in self._unflushed.items() if owner is transaction]

    def _commit_late(self, session: Session) -> None:
        late, self._late = self._late, []
        if not late:
            return
        bind = writer_of(session, type(late[0]))
        try:
            with nullcontext(bind) if isinstance(bind, Connection) else bind.connect() as connection:
                is_joined = connection.in_transaction()
                connection.execution_options(**getattr(session, "execution_options", {}))
                with nullcontext() if is_joined else connection.begin():
                    stored = [self._insert(connection, row) for row in late]
                if not is_joined:
                    self._submit(connection, stored)
        except Exception as error:
            error.add_note("The session has committed, but tasks sent after that are lost; send before it.")
            raise


@cache
def watch_sessions() -> None:
    """Listen to every session, ahead of the application's listeners, any of which may send a first task."""
    event.listen(Session, "after_flush_postexec", _after_flush)
    event.listen(Session, "before_commit", _before_commit, insert=True)
    event.listen(Session, "after_commit", _after_commit, insert=True)
    event.listen(Session, "after_transaction_end", _after_end, insert=True)


def _after_flush(session: Session, context: object = None) -> None:
    for rows in _rows_of(session):
        rows.finish_flush(session)


def _before_commit(session: Session) -> None:
    for rows in _rows_of(session):
        rows.restore(session)


def _after_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        vars(session)[_COMMITTED] = ref(session.get_transaction())


def _after_end(session: Session, transaction: SessionTransaction) -> None:
    vars(session)[_ENDED] = ref(transaction)
    if transaction.parent is None:
        for rows in _rows_of(session):
            rows.end(session, transaction is _recorded(session, _COMMITTED))
    elif transaction.nested:
        for rows in _rows_of(session):
            rows.forget(transaction)
    elif session.is_active:  # a flush has ended, and with it the listeners that follow `_after_flush`
        _after_flush(session)


def _rows_of(session: Session) -> list[SessionRows]:
    return list(vars(session).get(_ROWS, {}).values())


def _recorded(session: Session, name: str) -> Any:
    return vars(session)[name]() if name in vars(session) else None


def _innermost(session: Session) -> SessionTransaction | None:
    return _boundary(session._transaction)


def _boundary(transaction: SessionTransaction | None) -> SessionTransaction | None:
    """Return the nearest savepoint or the outermost transaction. A flush has a transaction object too."""
    while transaction and transaction.parent and not transaction.nested:
        transaction = transaction.parent
    return transaction


def _ending(session: Session) -> SessionTransaction | None:
    """Return the transaction whose `after_transaction_end` listeners are running, if any."""
    ended: SessionTransaction | None = _recorded(session, _ENDED)
    return ended if getattr(ended, "_current_fn", None) else None
