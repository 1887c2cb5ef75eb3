"""Tables that a broker can run without, because its user may have only the grants of an older release."""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import asyncpg

from tq.broker.stackduck.stores.availability import RETRY_MS, StoreRefused, StoreStatus
from tq.broker.stackduck.stores.postgres_connection import INDEXES_ONLY, PostgresConnection
from tq.broker.stackduck.stores.schema import create_table
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

_STATE = """
SELECT to_regclass(name) IS NOT NULL AS is_present,
  has_schema_privilege(current_schema(), 'CREATE') AS may_create, quote_ident(current_user) AS role,
  (SELECT bool_and(has_table_privilege(to_regclass(name), needed))
   FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS needed) AS is_granted
FROM (SELECT $1::text) AS wanted(name)
"""
_UNUSABLE_ERRORS = (asyncpg.InsufficientPrivilegeError, asyncpg.UndefinedTableError, asyncpg.RaiseError)
"""The errors that make a table unusable. The last comes from an event trigger that forbids DDL."""


class OptionalTable(NamedTuple):
    """A table without which a broker can still run. `loss` says what does not work without it."""

    name: str
    columns: str
    loss: str

    @property
    def definition(self) -> str:
        return f"CREATE TABLE {self.name} ({self.columns})"


class OptionalTables:
    """Runs statements on the tables that a broker can do without.

    A missing table or grant is not an outage here. Async methods raise StoreUnavailable.
    """

    def __init__(self, url: str, store: StoreStatus, tables: Sequence[OptionalTable]) -> None:
        self._tables = tables
        # A connection of their own, so that a lock on one of them delays no job.
        self._connection = PostgresConnection(url, store, settings=INDEXES_ONLY)
        self._is_usable: dict[OptionalTable, bool] = {}
        """Whether each table can be used. A table is absent until it has been checked."""

    async def check(self) -> None:
        """Check the tables that are not known to work, so that a later grant needs no restart."""
        for table in self._tables:
            if not self._is_usable.get(table):
                await self._check(table)

    async def fetch(self, table: OptionalTable, statement: str, *values: object) -> list[asyncpg.Record]:
        """Run a statement on the table. If that is known to be unusable, do nothing and return no rows."""

        async def use(connection: asyncpg.Connection) -> list[asyncpg.Record]:
            try:
                return list(await connection.fetch(statement, *values))
            except _UNUSABLE_ERRORS as error:
                self._is_usable.pop(table, None)
                raise StoreRefused(f"PostgreSQL: {error}", retry_after_ms=RETRY_MS) from error

        if table not in self._is_usable:
            await self._check(table)
        return await self._connection.attempt(use) if self._is_usable.get(table) else []

    async def close(self) -> None:
        await self._connection.close()

    async def _check(self, table: OptionalTable) -> None:
        async def use(connection: asyncpg.Connection) -> asyncpg.Record:
            [state] = await connection.fetch(_STATE, table.name)
            if not state["is_present"] and state["may_create"]:
                with suppress(*_UNUSABLE_ERRORS):
                    await create_table(connection, table.name, table.definition)
                [state] = await connection.fetch(_STATE, table.name)
            return state

        state = await self._connection.attempt(use)
        if not state["is_granted"] and self._is_usable.get(table, True):
            grant = f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table.name} TO {state['role']}"
            remedy = grant if state["is_present"] else f"{table.definition}; {grant}"
            _log.warning(
                "table_unusable",
                f"without the table {table.name}, {table.loss}; have the database's owner run: {remedy}",
                table=table.name,
            )
        self._is_usable[table] = bool(state["is_granted"])
