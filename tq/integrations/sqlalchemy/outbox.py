"""Adds tasks to a session, submits them after its commit, and runs the relay."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Generator, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import count
from threading import Event
from typing import TYPE_CHECKING, Any, overload
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, Engine, MetaData, Table, event
from sqlalchemy.orm import Session, object_session, registry, scoped_session
from sqlalchemy.util import await_only

from tq import App, BadRequest, Handle, Task
from tq.app.framework import warn_once
from tq.app.framework.sending import Prepared, check_calls, in_thread
from tq.integrations.outbox.namespaces import label_for, owner_of
from tq.integrations.outbox.ordering import Scan
from tq.integrations.outbox.relay import PAUSE_S, Pauses, poll_interval_s
from tq.integrations.outbox.rows import columns_of
from tq.integrations.sqlalchemy import storage
from tq.integrations.sqlalchemy.relay import CommitRelay, Relay, ask_namespace
from tq.integrations.sqlalchemy.sessions import SessionRows, sync_session_of, watch_sessions
from tq.integrations.sqlalchemy.storage import log
from tq.integrations.sqlalchemy.table import define_table
from tq.model.parsing import Duration

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session


COMMIT_PAUSE_S = 5.0
"""How long commits leave their rows to the relay after one has failed to submit."""

_APP_OF_TABLE: WeakKeyDictionary[Table, ref[App]] = WeakKeyDictionary()
_send_numbers = count()


class AwaitableHandle[R](Handle[R]):
    """A task's handle that can also be awaited, which returns the handle at once.

    It makes `await` optional in `outbox.send(async_session, ...)`.
    """

    __slots__ = ()

    def __await__(self) -> Generator[None, None, Handle[R]]:
        yield from ()
        return self


class Outbox:
    """Stores tasks in the application's database, so that they exist if and only if a transaction commits."""

    def __init__(self, app: App, metadata: MetaData, *, table_name: str = "tq_outbox") -> None:
        """Add the outbox table to `metadata`, as `outbox.table`. Create it like any other table.

        table_name: Apps of different clusters that share the database need a table each.
        """
        if not isinstance(app, App) or not isinstance(metadata, MetaData):
            given = f"{type(app).__name__} and {type(metadata).__name__}"
            raise BadRequest(
                f"Outbox needs an App and a MetaData, as in Outbox(app, Base.metadata), not {given}"
            )
        found = metadata.tables.get(f"{metadata.schema}.{table_name}" if metadata.schema else table_name)
        self.table = (
            found if found is not None and found in _APP_OF_TABLE else define_table(table_name, metadata)
        )
        if _APP_OF_TABLE.setdefault(self.table, ref(app))() not in (app, None):
            warn_once(
                f"two Apps share the outbox table {table_name!r}, and its rows name no broker; "
                "if the Apps use different clusters, pass table_name="
            )
        self._app = app
        self._commit_pauses = Pauses(time.monotonic, COMMIT_PAUSE_S)
        self._row_class = type("OutboxTask", (), {})
        registry(metadata=metadata).map_imperatively(self._row_class, self.table)
        event.listen(self._row_class, "before_insert", self._prepare)
        event.listen(self._row_class, "after_insert", self._flushed)
        watch_sessions()

    @overload
    def send[R](
        self, session: Session | scoped_session[Any] | Connection, call: Prepared[R]
    ) -> Handle[R]: ...
    @overload
    def send[R](
        self, session: AsyncSession | async_scoped_session[Any], call: Prepared[R]
    ) -> AwaitableHandle[R]: ...
    @overload
    def send[R](self, session: AsyncConnection, call: Prepared[R]) -> Coroutine[Any, Any, Handle[R]]: ...
    def send[R](self, session: Any, call: Prepared[R]) -> Handle[R] | Coroutine[Any, Any, Handle[R]]:
        """Add a call built with `.prepare(...)` to the transaction of a session or a connection.

        With a session this does no I/O, and the commit submits the task, or leaves it to `relay` if that
        fails. With a connection it inserts a row for `relay`, and an `AsyncConnection` needs `await`.
        The handle's task does not exist until it is submitted, and never does if its unique key matches
        another task. Raises BadRequest, also if the transaction can no longer take the task.
        A large call is offloaded when its row is inserted, so the flush or commit may raise OffloadFailed.
        """
        if not isinstance(call, Prepared):
            raise BadRequest(f"outbox.send needs a call such as f.prepare(42), not a {type(call).__name__}")
        check_calls(self._app._connection, [call], "outbox.send")
        call._run_hooks(self._app._connection.send_hooks)
        row = self._row_class(**columns_of(Task.from_spec(call.draft)))
        row.large_call = None if call.upload is None else call
        row.app, row.encoded, row.send_number = owner_of(call, self._app), row.spec, next(_send_numbers)
        handle_class = AwaitableHandle if hasattr(session, "aclose") else Handle
        handle: Handle[R] = handle_class(
            row.app._connection, row.task_id, is_raw=call.is_raw, types=call.types
        )
        if isinstance(session, Connection):
            self._insert(session, row)
        elif hasattr(session, "sync_connection"):
            return self._ainsert(session, row, handle)
        else:
            own = sync_session_of(session)
            SessionRows.of(own, self, self._insert, self._submit_committed).add(own, row)
        return handle

    def relay(
        self, engine: Engine, *, burst: bool = False, interval: Duration = "1s", stop: Event | None = None
    ) -> int:
        """Submit the rows that commits have left, until `stop` is set. Return the number of tasks submitted.

        Any number of relays may run, and one may be killed at any time.
        burst: return once no row is due, and raise database errors instead of retrying.
        interval: the time between polls of an empty outbox, from 10 ms to an hour.
        """
        if not isinstance(engine, Engine) or engine.dialect.is_async:
            raise BadRequest(
                f"relay needs an Engine, not {type(engine).__name__}; for an AsyncEngine, use arelay"
            )
        run, stop = _Run(self._app, self.table, burst, interval), stop or Event()
        while not stop.is_set():
            with run.surviving_errors(), engine.connect() as connection:
                run.poll(connection)
            if run.is_done:
                break
            stop.wait(run.wait_s)
        return run.submitted

    async def arelay(self, engine: AsyncEngine, *, burst: bool = False, interval: Duration = "1s") -> int:
        """`relay` for an async engine. Cancel it to stop it."""
        if not isinstance(getattr(engine, "sync_engine", None), Engine):
            raise BadRequest(
                f"arelay needs an AsyncEngine, not {type(engine).__name__}; for an Engine, use relay"
            )
        run = _Run(self._app, self.table, burst, interval)
        while not run.is_done:
            await asyncio.sleep(run.wait_s)
            with run.surviving_errors():
                async with engine.connect() as connection:
                    await connection.run_sync(run.poll)
        return run.submitted

    def _prepare(self, mapper: object, connection: Connection, row: Any) -> None:
        if (call := row.large_call) is not None:
            is_on_loop = connection.dialect.is_async
            task = await_only(in_thread(lambda: call.task)) if is_on_loop else call.task
            row.encoded, row.large_call = columns_of(task)["spec"], None
        row.namespace = label_for(row.app, partial(ask_namespace, row.app, connection))
        row.spec, row.rest = storage.split(connection, row.encoded)

    def _flushed(self, mapper: object, connection: Connection, row: Any) -> None:
        session = object_session(row)
        assert session is not None, "the row is being flushed"
        rows = SessionRows.of(session, self, self._insert, self._submit_committed)
        rows.inserted(connection, row, storage.complete(connection, self.table, row.id, row))

    def _insert(self, connection: Connection, row: Any) -> storage.StoredRow:
        """Insert a row without a flush."""
        self._prepare(None, connection, row)
        values = {name: value for name, value in vars(row).items() if name in self.table.c}
        return storage.complete(connection, self.table, storage.insert(connection, self.table, values), row)

    async def _ainsert[R](self, connection: AsyncConnection, row: Any, handle: Handle[R]) -> Handle[R]:
        await connection.run_sync(self._insert, row)
        return handle

    def _submit_committed(self, used: Connection, rows: list[storage.StoredRow]) -> None:
        try:
            with used.engine.connect() if used.closed else nullcontext(used) as connection:
                schemas = used.get_execution_options().get("schema_translate_map")
                for schema in {row.schema for row in rows}:
                    if schema or schemas:
                        connection.execution_options(
                            schema_translate_map={None: schema} if schema else schemas
                        )
                    try:
                        relay = CommitRelay(self._app, self.table, connection, self._commit_pauses, Scan())
                        relay.run([row.id for row in rows if row.schema == schema])
                    finally:
                        if schema:
                            connection.execution_options(schema_translate_map=schemas)
        except Exception:  # noqa: BLE001  the commit has succeeded, so its caller must not see an error
            log.exception("committed tasks stay in the outbox until outbox.relay(engine) runs")


class _Run:
    """One call of `relay` or `arelay`. `wait_s` is the time until its next poll."""

    def __init__(self, app: App, table: Table, is_burst: bool, interval: Duration) -> None:
        self.submitted = 0
        self.wait_s = 0.0
        self.is_done = False
        self._app = app
        self._table = table
        self._is_burst = is_burst
        self._interval_s = poll_interval_s(interval, "interval")
        # In a burst, pauses never end, so the run does.
        self._pauses = Pauses((lambda: 0.0) if is_burst else time.monotonic)
        self._scan = Scan()
        self._has_checked_schemas = False

    def poll(self, connection: Connection) -> None:
        if not self._has_checked_schemas:
            storage.report_other_schemas(connection, self._table)
            self._has_checked_schemas = True
        relay = Relay(self._app, self._table, connection, self._pauses, self._scan)
        has_more = relay.run_batch()
        self.submitted += relay.submitted
        self.is_done = self._is_burst and not has_more and not relay.is_contended
        self.wait_s = min(self._interval_s, PAUSE_S) if relay.is_contended else self._interval_s
        if has_more:
            self.wait_s = 0.0

    @contextmanager
    def surviving_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # asyncpg raises its own errors, and OSError, while it connects
            if self._is_burst:
                raise
            log.warning("cannot read the outbox; retrying in %.0f s: %s", PAUSE_S, error)
            self.wait_s = PAUSE_S
