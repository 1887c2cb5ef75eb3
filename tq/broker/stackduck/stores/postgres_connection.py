"""A PostgreSQL connection that opens on demand and is discarded after a connection error.

URLs written for sqlx, StackDuck's driver, must work here. sqlx ignores unknown parameters, whereas asyncpg
sends them as server settings and fails, so they are separated first.
"""

import asyncio
import os
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

import asyncpg

from tq.broker.stackduck.stores.availability import RETRY_MS, StoreRefused, StoreStatus
from tq.model.urls import with_query
from tq.telemetry.logs import get_logger

_DRIVER_PARAMETERS = frozenset(
    {
        "host",
        "port",
        "user",
        "password",
        "passfile",
        "dbname",
        "database",
        "service",
        "options",
        "sslmode",
        "sslcert",
        "sslkey",
        "sslrootcert",
        "sslcrl",
        "sslpassword",
        "sslnegotiation",
        "ssl_min_protocol_version",
        "ssl_max_protocol_version",
        "target_session_attrs",
        "krbsrvname",
        "gsslib",
    }
)
"""Parameters of asyncpg, plus `options`, which the server reads from the startup packet."""
_FILE_PARAMETERS = ("sslrootcert", "sslcert", "sslkey", "sslcrl")
_ALIASES = {
    "hostaddr": "host",
    "ssl-mode": "sslmode",
    "ssl-ca": "sslrootcert",
    "ssl-root-cert": "sslrootcert",
    "ssl-cert": "sslcert",
    "ssl-key": "sslkey",
}
"""sqlx's aliases for the parameters of a URL."""


class DatabaseUrl(NamedTuple):
    """A URL for asyncpg, and the other parameters, which may be server settings."""

    url: str
    others: dict[str, str]


def read_url(url: str) -> DatabaseUrl:
    parts = urlsplit(url)
    own, others = {}, {}
    for given, value in parse_qsl(parts.query):
        name = _ALIASES.get(given, given)
        if name in _DRIVER_PARAMETERS:
            own[name] = value
        else:
            # `options[search_path]=duck` is sqlx's way to write a setting.
            others[name.removeprefix("options[").removesuffix("]")] = value
    return DatabaseUrl(with_query(parts, urlencode(own | _system_trust(own))), others)


def _system_trust(given: dict[str, str]) -> dict[str, str]:
    """Return the parameters that trust the system's CAs, where libpq or sqlx would and asyncpg does not."""
    mode = given.get("sslmode") or os.environ.get("PGSSLMODE", "")
    root = given.get("sslrootcert") or os.environ.get("PGSSLROOTCERT")
    paths = ssl.get_default_verify_paths()
    bundle = paths.cafile or os.environ.get(paths.openssl_cafile_env, paths.openssl_cafile)
    if root == "system":
        # As in libpq: anyone can get a certificate from a public CA, so the host name must match.
        return {"sslrootcert": bundle, "sslmode": "verify-full"}
    has_own = root or "service" in given or os.path.exists(os.path.expanduser("~/.postgresql/root.crt"))
    return {"sslrootcert": bundle} if mode.startswith("verify") and not has_own else {}


async def _connect(url: str, **options: object) -> asyncpg.Connection:
    try:
        return await asyncpg.connect(url, timeout=CONNECT_S, **options)
    except (FileNotFoundError, PermissionError) as error:
        # Neither the ssl module nor the event loop names the file.
        given = dict(parse_qsl(urlsplit(url).query))
        files = (name for name in _FILE_PARAMETERS if name in given and not os.access(given[name], os.R_OK))
        what = next((f"{name} {given[name]}" for name in files), "its socket or a TLS file")
        raise OSError(f"cannot open {what}: {error.strerror}") from error


_log = get_logger("stackduck")

CONNECT_S = 3.0
REPLY_TIMEOUT_S = 5.0
"""How long a server may be silent before it counts as down. Matches StackDuck's connection timeout."""
LOCK_S = 2
"""Lock timeout. Shorter than REPLY_TIMEOUT_S, so that a lock is not mistaken for an outage."""
STATEMENT_S = 6
"""Server-side timeout for abandoned statements: a busy server does not notice a closed connection."""
INDEXES_ONLY = {"enable_seqscan": "off", "jit": "off"}
"""Planner settings. A table can be empty when a statement is planned, and large when that plan is reused."""
_LOCKED = "another transaction holds a lock in PostgreSQL; try again"
_2000_US = 946_684_800_000_000
FIRST_US = _2000_US - 2**63
"""PostgreSQL's '-infinity'."""
INTERRUPTED_ERRORS = (
    OSError,
    TimeoutError,
    asyncpg.PostgresConnectionError,
    asyncpg.AdminShutdownError,
    asyncpg.CrashShutdownError,
)
"""Errors that leave a sent statement's outcome unknown. asyncpg's own checks fail before sending."""
UNAVAILABLE_ERRORS = (
    *INTERRUPTED_ERRORS,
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
"""Errors unrelated to the statement, which may succeed later."""
_SET = """
SELECT name, set_config(name, value, $3) FROM unnest($1::text[], $2::text[]) AS given(name, value)
WHERE name LIKE '%.%'
  OR lower(name) IN (SELECT lower(name) FROM pg_settings WHERE context IN ('user', 'superuser'))
"""
_SET_LOCAL = "SELECT set_config(name, value, TRUE) FROM unnest($1::text[], $2::text[]) AS given(name, value)"


class PostgresConnection:
    """Runs statements serially. UUIDs are bytes, timestamps are epoch microseconds and JSON is text.

    A pooler such as PgBouncer may share one server session among clients. Behind one, nothing is kept in the
    session: each call is a transaction with local settings and unnamed statements.
    """

    def __init__(self, url: str, store: StoreStatus, *, settings: dict[str, str] | None = None) -> None:
        """Prepare to connect. `settings` are server settings that override the URL's."""
        self._url, others = read_url(url)
        self._settings = {
            "statement_timeout": f"{STATEMENT_S}s",
            **others,
            "lock_timeout": f"{LOCK_S}s",
            **(settings or {}),
        }
        self._store = store
        self._connection: asyncpg.Connection | None = None
        self._lock = asyncio.Lock()
        self._lockouts = 0
        self._is_pooled = False
        # When one connection detects an outage, the others need not wait for their own timeouts.
        store.on_down.append(self._discard)

    async def fetch(self, statement: str, *values: object) -> list[asyncpg.Record]:
        """Like `attempt`, for one statement."""
        return list(await self.attempt(lambda c: c.fetch(statement, *values)))

    async def attempt[R](self, use: Callable[[asyncpg.Connection], Awaitable[R]]) -> R:
        """Like `run`, but any error of a statement is raised as StoreRefused."""
        try:
            return await self.run(use)
        except asyncpg.PostgresError as error:  # such as a deadlock between two brokers' batches
            text = f"PostgreSQL: {str(error).splitlines()[0][:200]}"
            raise StoreRefused(text, retry_after_ms=RETRY_MS) from error

    async def run[R](self, use: Callable[[asyncpg.Connection], Awaitable[R]], *, is_probe: bool = False) -> R:
        """Call `use` with the connection. Unless `is_probe` is set, fail fast during an outage.

        Raises StoreUnavailable, StoreInterrupted (it may have run), StoreRefused (this statement or one ahead
        of it hit a lock timeout), or asyncpg's error for the statement.
        """
        if not self._store.is_up and not is_probe:
            raise self._store.unavailable_error()
        lockouts = self._lockouts
        async with self._lock:
            if not self._store.is_up and not is_probe:
                raise self._store.unavailable_error()  # it went down while we were queued
            if lockouts != self._lockouts and not is_probe:
                raise StoreRefused(_LOCKED, retry_after_ms=RETRY_MS)  # do not wait for the same lock again
            was_sent = False
            try:
                connection = await self._connected()
                was_sent = True
                try:
                    return await self._use(connection, use)
                except (asyncpg.InternalClientError, asyncpg.ConnectionDoesNotExistError) as error:
                    if self._connection is not connection or not _was_idle(error):
                        raise
                was_sent = False
                self._discard()
                connection = await self._connected()
                was_sent = True
                return await self._use(connection, use)
            except (*UNAVAILABLE_ERRORS, asyncpg.PostgresError) as error:
                is_locked = isinstance(error, asyncpg.LockNotAvailableError)
                if is_locked and was_sent and not is_probe:
                    self._lockouts += 1
                    raise StoreRefused(_LOCKED, retry_after_ms=RETRY_MS) from error
                if was_sent and not is_locked and not isinstance(error, UNAVAILABLE_ERRORS):
                    raise
                self._discard()
                was_sent = was_sent and isinstance(error, INTERRUPTED_ERRORS)
                raise self._store.mark_down(error, was_sent=was_sent) from error

    async def _use[R](self, connection: Any, use: Callable[[asyncpg.Connection], Awaitable[R]]) -> R:
        work = self._in_transaction(connection, use) if self._is_pooled else use(connection)
        return await self._within(REPLY_TIMEOUT_S, connection, work)

    async def _in_transaction[R](
        self, connection: Any, use: Callable[[asyncpg.Connection], Awaitable[R]]
    ) -> R:
        async with connection.transaction():
            await connection.execute(_SET_LOCAL, list(self._settings), list(self._settings.values()))
            return await use(connection)

    async def _within[R](self, seconds: float, connection: Any, work: Awaitable[R]) -> R:
        """Time out by closing the connection. asyncpg's own cancellation hangs on a frozen server."""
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
        except (*UNAVAILABLE_ERRORS, AttributeError) as error:
            if is_late:
                raise TimeoutError(f"no answer within {seconds:.0f} s") from error
            if isinstance(error, AttributeError) and connection.is_closed():
                # asyncpg does not check for a closed connection between the steps of a statement.
                raise asyncpg.ConnectionDoesNotExistError("the connection was discarded") from error
            if isinstance(error, asyncpg.InternalClientError):
                # The previous statement was interrupted, and this one was not sent.
                raise asyncpg.InternalClientError("the connection must be reopened") from error
            raise
        finally:
            timer.cancel()

    async def _connected(self) -> asyncpg.Connection:
        connection = self._connection
        if connection is None or connection.is_closed():
            options = {"statement_cache_size": 0} if self._is_pooled else {}
            connection = self._connection = await _connect(self._url, **options)
            if not self._is_pooled and await self._within(
                REPLY_TIMEOUT_S, connection, _has_pooler(connection)
            ):
                self._is_pooled = True
                await self.close()
                return await self._connected()
            await self._within(REPLY_TIMEOUT_S, connection, self._prepare(connection))
        return connection

    async def _prepare(self, connection: Any) -> None:
        async with connection.transaction():
            await _set_codecs(connection)
            rows = await connection.fetch(_SET, *zip(*self._settings.items(), strict=True), self._is_pooled)
        known = {row["name"] for row in rows}
        unknown = sorted(self._settings.keys() - known)
        if unknown and not self._store.is_up:  # only the first connection logs it
            names = ", ".join(unknown)
            _log.warning(
                "parameters_left_out", f"database_url: PostgreSQL has no settings for {names}; ignored"
            )
        self._settings = {name: value for name, value in self._settings.items() if name in known}

    def _discard(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None and not connection.is_closed():
            try:
                await connection.close(timeout=CONNECT_S)
            except UNAVAILABLE_ERRORS:
                connection.terminate()


def _was_idle(error: Exception) -> bool:
    """Whether the server ended the session before it read the statement, which is then safe to resend."""
    return isinstance(error.__cause__, asyncpg.InternalClientError | asyncpg.IdleSessionTimeoutError)


async def _has_pooler(connection: Any) -> bool:
    """Whether the connection goes through a pooler.

    A pooler invents the process id in its handshake. This query prepares nothing, so it is always safe.
    """
    status: str = await connection.execute(f"SELECT WHERE pg_backend_pid() = {connection.get_server_pid():d}")
    return status == "SELECT 0"


async def _set_codecs(connection: Any) -> None:
    """Use raw bytes and integers: building datetimes would cost more than the rest of the row."""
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
