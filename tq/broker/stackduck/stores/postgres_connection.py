"""One connection to PostgreSQL, made when it is needed and thrown away when anything is wrong with it.

What a URL for PostgreSQL asks for. StackDuck's library, sqlx, has other parameters than asyncpg, and passes over those it
does not know; asyncpg takes them for settings of the server, which refuses the connection over them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, TypeVar
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

import asyncpg

from tq.broker.stackduck.stores.availability import RETRY_MS, Refused, Store
from tq.telemetry.logs import get_logger

_OWN = frozenset({
    "host", "port", "user", "password", "passfile", "dbname", "database", "service", "options", "sslmode", "sslcert", "sslkey",
    "sslrootcert", "sslcrl", "sslpassword", "sslnegotiation", "ssl_min_protocol_version", "ssl_max_protocol_version",
    "target_session_attrs", "krbsrvname", "gsslib",
})  # fmt: skip
"""What asyncpg understands, and `options`, which the server reads with the first packet."""
_OWN_NAME = {
    "hostaddr": "host",
    "ssl-mode": "sslmode",
    "ssl-ca": "sslrootcert",
    "ssl-root-cert": "sslrootcert",
    "ssl-cert": "sslcert",
    "ssl-key": "sslkey",
}
"""sqlx's other names for some of them."""


class Asked(NamedTuple):
    """url: for asyncpg. others: name -> value, settings of the server if it has them."""

    url: str
    others: dict[str, str]


def read_url(url: str) -> Asked:
    parts = urlsplit(url)
    own, others = {}, {}
    for given, value in parse_qsl(parts.query):
        name = _OWN_NAME.get(given, given)
        if name in _OWN:
            own[name] = value
        else:
            # `options[search_path]=duck` is sqlx's way to write a setting.
            others[name.removeprefix("options[").removesuffix("]")] = value
    return Asked(urlunsplit(parts._replace(query=urlencode(own))), others)


_log = get_logger("stackduck")
R = TypeVar("R")

CONNECT_S = 3.0
ANSWER_S = 5.0
"""StackDuck waits so long for a connection; here a server that is silent for so long counts as away."""
LOCK_S = 2
"""How long the server waits for what somebody else has locked. Less than ANSWER_S: a lock is no outage."""
STATEMENT_S = 6
"""When the server ends a statement that was given up here: while it works or waits it does not see its connection go."""
_LOCKED = "another transaction holds a lock in PostgreSQL; try again"
_2000_US = 946_684_800_000_000
FIRST_US = _2000_US - 2**63
"""PostgreSQL's '-infinity'."""
CUT = (
    OSError,
    TimeoutError,
    asyncpg.PostgresConnectionError,
    asyncpg.AdminShutdownError,
    asyncpg.CrashShutdownError,
)
"""Of a statement that was sent, what leaves open whether it was done. What the library finds wrong itself it finds before
it sends anything."""
AWAY = (
    *CUT,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    asyncpg.CannotConnectNowError,
    asyncpg.TooManyConnectionsError,
    asyncpg.InvalidCatalogNameError,
    asyncpg.InvalidAuthorizationSpecificationError,
    asyncpg.InsufficientPrivilegeError,
    asyncpg.ReadOnlySQLTransactionError,
    asyncpg.DiskFullError,
    asyncpg.UndefinedTableError,
)
"""What says nothing about the statement: the same may succeed later."""
_SET = """
SELECT name, set_config(name, value, FALSE) FROM unnest($1::text[], $2::text[]) AS given(name, value)
WHERE name LIKE '%.%' OR lower(name) IN (SELECT lower(name) FROM pg_settings WHERE context IN ('user', 'superuser'))
"""


class Line:
    """Statements one after the other. UUIDs are bytes, times microseconds since 1970, JSON text."""

    def __init__(self, url: str, store: Store, *, settings: dict[str, str] | None = None) -> None:
        """settings: of the server; they count, whatever the URL says of them."""
        self._url, others = read_url(url)
        self._settings = {
            "statement_timeout": f"{STATEMENT_S}s",
            **others,
            "lock_timeout": f"{LOCK_S}s",
            **(settings or {}),
        }
        self._store = store
        self._connection: asyncpg.Connection | None = None
        self._turn = asyncio.Lock()
        self._lockouts = 0
        # What one line has noticed the others need not wait for.
        store.on_gone.append(self._throw_away)

    async def run(self, use: Callable[[asyncpg.Connection], Awaitable[R]], *, is_probe: bool = False) -> R:
        """Raises StoreAway, at once while PostgreSQL is known to be away, StoreCut when the statement may have been
        done, Refused when somebody's lock was in its way or in that of one it waited behind; and asyncpg's errors about
        the statement.

        is_probe: try even so.
        """
        if not self._store.is_up and not is_probe:
            raise self._store.away()
        lockouts = self._lockouts
        async with self._turn:
            if not self._store.is_up and not is_probe:
                raise self._store.away()  # it went while others were before us, and each would wait for it anew
            if lockouts != self._lockouts and not is_probe:
                raise Refused(_LOCKED, retry_after_ms=RETRY_MS)  # and so would each for a table's lock
            was_asked = False
            try:
                connection = await self._connected()
                was_asked = True
                return await self._within(ANSWER_S, connection, use(connection))
            except (*AWAY, asyncpg.PostgresError) as error:
                is_locked = isinstance(error, asyncpg.LockNotAvailableError)
                if is_locked and was_asked and not is_probe:
                    self._lockouts += 1
                    raise Refused(_LOCKED, retry_after_ms=RETRY_MS) from error
                if was_asked and not is_locked and not isinstance(error, AWAY):
                    raise
                self._throw_away()
                was_asked = was_asked and isinstance(error, CUT)
                raise self._store.gone(error, was_asked=was_asked) from error

    async def _within(self, seconds: float, connection: Any, work: Awaitable[R]) -> R:
        """The library asks the server to cancel what takes too long, and waits for it: a server that is dead or stopped
        would hold us up for ever. So the connection goes first, and what waits for it ends with it."""
        is_late = False

        def give_up() -> None:
            nonlocal is_late
            is_late = True
            connection.terminate()

        timer = asyncio.get_running_loop().call_later(seconds, give_up)
        try:
            return await work
        except asyncio.CancelledError:
            connection.terminate()
            raise
        except (*AWAY, AttributeError) as error:
            if is_late:
                raise TimeoutError(f"no answer within {seconds:.0f} s") from error
            if isinstance(error, AttributeError) and connection.is_closed():
                # Between the steps of a statement the library does not look whether its connection was thrown away.
                raise asyncpg.ConnectionDoesNotExistError("its connection was thrown away") from error
            if isinstance(error, asyncpg.InternalClientError):
                # The statement before this one was cut off, and nothing was sent of this one.
                raise asyncpg.InternalClientError("its connection has to be made again") from error
            raise
        finally:
            timer.cancel()

    async def _connected(self) -> asyncpg.Connection:
        connection = self._connection
        if connection is None or connection.is_closed():
            connection = await asyncpg.connect(self._url, timeout=CONNECT_S)
            self._connection = connection
            await self._within(ANSWER_S, connection, self._prepare(connection))
        return connection

    async def _prepare(self, connection: Any) -> None:
        await _set_codecs(connection)
        rows = await connection.fetch(_SET, *zip(*self._settings.items(), strict=True))
        known = {row["name"] for row in rows}
        unknown = sorted(self._settings.keys() - known)
        if unknown and not self._store.is_up:  # the first of the lines says so for all
            names = ", ".join(unknown)
            _log.warning(
                "parameters_left_out", f"database_url: PostgreSQL has no settings for {names}; left out"
            )
        self._settings = {name: value for name, value in self._settings.items() if name in known}

    def _throw_away(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None and not connection.is_closed():
            try:
                await connection.close(timeout=CONNECT_S)
            except AWAY:
                connection.terminate()


async def _set_codecs(connection: Any) -> None:
    """Bytes and integers go through as they are: a datetime for each column costs more than the row."""
    await connection.set_type_codec(
        "uuid", schema="pg_catalog", encoder=bytes, decoder=bytes, format="binary"
    )
    await connection.set_type_codec(
        "timestamptz",
        schema="pg_catalog",
        encoder=lambda us: (us - _2000_US,),
        decoder=lambda found: found[0] + _2000_US,
        format="tuple",
    )
