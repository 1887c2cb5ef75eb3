"""Adds tasks to a session, submits them after its commit, and runs the relay."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from threading import Event
from typing import TYPE_CHECKING, Any, TypeVar, overload
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, Engine, MetaData, Table, event
from sqlalchemy.orm import Session, object_session, registry, scoped_session

from tq import App, BadRequest, Handle
from tq.app.hints import warn_once
from tq.app.submitter import Prepared, check_calls
from tq.integrations.outbox.namespaces import label_for, owner_of
from tq.integrations.outbox.relay import PAUSE_S, Pauses, poll_interval_s
from tq.integrations.outbox.rows import columns_of
from tq.integrations.sqlalchemy.relay import CommitRelay, Relay, ask_namespace, log
from tq.integrations.sqlalchemy.sessions import CommitWatcher, sync_session_of
from tq.integrations.sqlalchemy.table import adapt_to_driver, define_table
from tq.parsing import Duration

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_scoped_session

R = TypeVar("R")

COMMIT_PAUSE_S = 5.0
"""After a commit has failed to submit, the following ones leave their rows to the relay for this long."""

_APP_OF_TABLE: WeakKeyDictionary[Table, ref[App]] = WeakKeyDictionary()


class AwaitableHandle(Handle[R]):
    """Makes `await` optional in `outbox.send(async_session, ...)`. Awaiting it returns the handle at once."""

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
        event.listen(self._row_class, "before_insert", adapt_to_driver)
        event.listen(self._row_class, "before_insert", self._label)
        event.listen(self._row_class, "after_insert", self._inserted)

    @overload
    def send(self, session: Session | scoped_session[Any], call: Prepared[R]) -> Handle[R]: ...
    @overload
    def send(
        self, session: AsyncSession | async_scoped_session[Any], call: Prepared[R]
    ) -> AwaitableHandle[R]: ...
    def send(self, session: object, call: Prepared[R]) -> Handle[R]:
        """Add a call built with `.prepare(...)` to the session. Like `session.add`, this does no I/O.

        The commit submits the task, or leaves it to `relay` if that fails. The handle's task does not exist
        until then, and never does if its unique key matches another task. Raises BadRequest.
        """
        if not isinstance(call, Prepared):
            raise BadRequest(f"outbox.send needs a call such as f.prepare(42), not a {type(call).__name__}")
        check_calls(self._app, [call], "outbox.send")
        own, columns = sync_session_of(session), columns_of(call.task)
        if self not in own.info:
            own.info[self] = CommitWatcher(own, self._submit_committed)
        row = self._row_class(**columns)
        row.app = owner_of(call, self._app)
        own.add(row)
        handle_class = AwaitableHandle if hasattr(session, "aclose") else Handle
        return handle_class(row.app, columns["task_id"], is_raw=call.is_raw, types=call.types)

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

    def _label(self, mapper: object, connection: Connection, row: Any) -> None:
        row.namespace = label_for(row.app, partial(ask_namespace, row.app, connection))

    def _inserted(self, mapper: object, connection: Connection, row: Any) -> None:
        session = object_session(row)
        assert session is not None, "the row is being flushed"
        session.info[self].add(connection, row.id)

    def _submit_committed(self, used: Connection, row_ids: list[int]) -> None:
        try:
            with used.engine.connect() if used.closed else nullcontext(used) as connection:
                if schemas := used.get_execution_options().get("schema_translate_map"):
                    connection.execution_options(schema_translate_map=schemas)
                CommitRelay(self._app, self.table, connection, self._commit_pauses).run(row_ids)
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

    def poll(self, connection: Connection) -> None:
        relay = Relay(self._app, self._table, connection, self._pauses)
        has_rows = relay.run_batch()
        self.submitted += relay.submitted
        self.wait_s = 0.0 if has_rows else self._interval_s
        self.is_done = self._is_burst and not has_rows

    @contextmanager
    def surviving_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # asyncpg raises its own errors, and OSError, while it connects
            if self._is_burst:
                raise
            log.warning("cannot read the outbox; retrying in %.0f s: %s", PAUSE_S, error)
            self.wait_s = PAUSE_S
