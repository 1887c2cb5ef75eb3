"""Creates StackDuck's table and migration ledger as its server does, so that either can start first.

- sqlx refuses unknown versions, so tq adds no migration of its own. Results go in a separate table.
- Only missing objects are created, so existing tables need no CREATE privilege.
- Migration takes sqlx's advisory lock, so both kinds of server can start concurrently.
"""

import re
import zlib

import asyncpg

_LOCK_FACTOR = 0x3D32AD9E
_LEDGER = """
CREATE TABLE _sqlx_migrations (
    version BIGINT PRIMARY KEY,
    description TEXT NOT NULL,
    installed_on TIMESTAMPTZ NOT NULL DEFAULT now(),
    success BOOLEAN NOT NULL,
    checksum BYTEA NOT NULL,
    execution_time BIGINT NOT NULL
)
"""
_JOBS = """
CREATE TABLE jobs (
    id UUID PRIMARY KEY DEFAULT gen_random_uuid(),
    job_type VARCHAR(255) NOT NULL,
    payload JSONB NOT NULL,
    status VARCHAR(50) NOT NULL DEFAULT 'queued',
    priority INTEGER DEFAULT 2,
    delay INTEGER DEFAULT 0,
    retry_count INTEGER DEFAULT 0,
    max_retries INTEGER DEFAULT 3,
    scheduled_at TIMESTAMPTZ,
    started_at TIMESTAMPTZ,
    completed_at TIMESTAMPTZ,
    created_at TIMESTAMPTZ NOT NULL DEFAULT NOW(),
    updated_at TIMESTAMPTZ NOT NULL DEFAULT NOW(),
    CONSTRAINT priority_range CHECK (priority >= 1 AND priority <= 3)
);
CREATE INDEX idx_jobs_status ON jobs (status);
CREATE INDEX idx_jobs_job_type ON jobs (job_type);
CREATE INDEX idx_jobs_priority ON jobs (priority);
CREATE INDEX idx_jobs_created_at ON jobs (created_at);
CREATE INDEX idx_jobs_scheduled_at ON jobs (scheduled_at) WHERE scheduled_at IS NOT NULL;
CREATE INDEX idx_jobs_dequeue ON jobs (status, priority, created_at) WHERE status = 'queued';
CREATE OR REPLACE FUNCTION update_updated_at_column() RETURNS TRIGGER AS $$
BEGIN
    NEW.updated_at = NOW();
    RETURN NEW;
END;
$$ LANGUAGE plpgsql;
CREATE TRIGGER update_jobs_updated_at BEFORE UPDATE ON jobs
    FOR EACH ROW EXECUTE FUNCTION update_updated_at_column();
"""
_ERROR_MESSAGE = "ALTER TABLE jobs ADD COLUMN error_message TEXT DEFAULT ''"
_RESULTS = "CREATE TABLE tq_results (job_id UUID PRIMARY KEY, result BYTEA NOT NULL)"
_QUEUE_TABLES = {
    "tq_leases": """
        CREATE TABLE tq_leases (
            job_id UUID PRIMARY KEY,
            token BIGINT NOT NULL,
            broker TEXT,
            deadline_ms BIGINT NOT NULL,
            retries INTEGER NOT NULL,
            lost INTEGER NOT NULL DEFAULT 0
        )
    """,
    "tq_brokers": "CREATE TABLE tq_brokers (name TEXT PRIMARY KEY, alive_until TIMESTAMPTZ NOT NULL)",
}
_QUEUE_INDEX = (
    "tq_jobs_queue ON jobs (job_type, COALESCE(priority, 2), COALESCE(scheduled_at, created_at))"
    " WHERE lower(status) = 'queued'"
)
INDEX_BUILD_S = 3
"""The timeout of building an index.

The build blocks writes to the table, and must end before the connection's reply timeout.
"""
_COLUMNS = "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass('jobs') AND attnum > 0"
_FIRST_COLUMNS = frozenset(re.findall(r"^    ([a-z_]+) [A-Z]", _JOBS, re.MULTILINE))
"""The columns that the first migration creates."""
_OWN_SCHEMA = "use a database of its own, or a schema with ?options[search_path]=NAME in the URL"
_RIGHTS = """
SELECT string_agg(needed || ' on ' || name, ', ')
FROM unnest($1::text[]) AS name,
  unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS needed
WHERE NOT has_table_privilege(name, needed)
"""

MIGRATIONS = (
    (
        20250723223839,
        "create jobs table",
        "de90ac5da5b551a173de2133920f4787c77e469ac6bbfe6d0d18f13dc591deef7f58576b843c2981e84ab2af653a5a88",
        _JOBS,
    ),
    (
        20250803185302,
        "add error message column",
        "605e50c0c0acb3a6e9a97d839df6040f8d19553c90605d6a95c9cce83a44b8463755408f7da14543b93efb6b41e96343",
        _ERROR_MESSAGE,
    ),
)
"""Version, description, SHA-384 of StackDuck's migration file, and statements."""


class UnusableSchema(Exception):
    """An operator must change the database first. The message says how."""


def lock_key(database: str) -> int:
    """The advisory lock that sqlx takes for a database of this name."""
    return _LOCK_FACTOR * zlib.crc32(database.encode())


async def prepare(connection: asyncpg.Connection, *, is_queue: bool = False) -> None:
    """Ensure that the tables exist and are writable. `is_queue` adds those that replace Redis.

    Raises UnusableSchema, or a privilege error that says what to grant.
    """
    if await connection.fetchval("SELECT current_setting('transaction_read_only')") == "on":
        raise asyncpg.ReadOnlySQLTransactionError("it is read-only")
    try:
        await migrate(connection, is_queue=is_queue)
    except asyncpg.InsufficientPrivilegeError as error:
        text = (
            f"{error}; grant its user SELECT on _sqlx_migrations, "
            "and CREATE on the schema if a table is missing"
        )
        raise asyncpg.InsufficientPrivilegeError(text) from error
    except asyncpg.InvalidSchemaNameError as error:
        raise UnusableSchema(f"{error.message}; create the schema that search_path names") from error
    except asyncpg.SyntaxOrAccessError as error:
        raise UnusableSchema(f"{error.message}; {_OWN_SCHEMA}") from error
    missing = await connection.fetchval(_RIGHTS, ["jobs", "tq_results", *(_QUEUE_TABLES if is_queue else ())])
    if missing:
        raise asyncpg.InsufficientPrivilegeError(f"grant its user {missing}")


async def migrate(connection: asyncpg.Connection, *, is_queue: bool = False) -> list[int]:
    """Migrate to the schema of StackDuck 0.1.3 and return the applied versions."""
    async with connection.transaction():
        await _lock(connection)
        is_new_ledger = await _create(connection, "_sqlx_migrations", _LEDGER)
        applied = {row["version"] for row in await connection.fetch("SELECT version FROM _sqlx_migrations")}
        await _check_migratable(connection, applied, is_new_ledger=is_new_ledger)
        missing = [each for each in MIGRATIONS if each[0] not in applied]
        for migration in missing:
            await connection.execute(migration[3])
            await connection.execute(_record(migration))
        await _create(connection, "tq_results", _RESULTS)
        if is_queue:
            await _create_queue(connection)
        return [each[0] for each in missing]


async def create_table(connection: asyncpg.Connection, name: str, statement: str) -> None:
    """Create one of tq's tables, unless another broker has."""
    async with connection.transaction():
        await _lock(connection)
        await _create(connection, name, statement)


async def _lock(connection: asyncpg.Connection) -> None:
    """Take the lock for migrations.

    A transaction's lock excludes sqlx's session lock, and cannot be left behind in a pooled session.
    """
    database = await connection.fetchval("SELECT current_database()")
    await connection.execute("SELECT pg_advisory_xact_lock($1)", lock_key(database))


async def _check_migratable(
    connection: asyncpg.Connection, applied: set[int], *, is_new_ledger: bool
) -> None:
    """Raise UnusableSchema if the database is not in the state that the ledger describes."""
    columns = {row["attname"] for row in await connection.fetch(_COLUMNS)}
    if not columns and MIGRATIONS[0][0] in applied:
        raise UnusableSchema(
            "the table jobs is missing, but _sqlx_migrations records it; restore the table, or delete"
            " StackDuck's rows from _sqlx_migrations to start empty"
        )
    if not columns and await connection.fetchval("SELECT to_regprocedure('gen_random_uuid()') IS NULL"):
        raise UnusableSchema(
            "gen_random_uuid() is missing, as it is before PostgreSQL 13; upgrade, or have a superuser run:"
            " CREATE EXTENSION pgcrypto"
        )
    if columns and (lacking := sorted(_FIRST_COLUMNS - columns)):
        raise UnusableSchema(
            f"the table jobs is not StackDuck's: it lacks {', '.join(lacking)}; {_OWN_SCHEMA}"
        )
    present = MIGRATIONS if "error_message" in columns else MIGRATIONS[:1] if columns else ()
    if unrecorded := [_record(each) for each in present if each[0] not in applied]:
        statements = [" ".join(_LEDGER.split()), *unrecorded] if is_new_ledger else unrecorded
        raise UnusableSchema(
            "StackDuck's migrations were applied without being recorded in _sqlx_migrations, as by psql;"
            f" to record them, run: {'; '.join(statements)}"
        )


def _record(migration: tuple[int, str, str, str]) -> str:
    """Return the statement that enters a migration in the ledger."""
    version, description, checksum, _ = migration
    return (
        "INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)"
        f" VALUES ({version}, '{description}', TRUE, decode('{checksum}', 'hex'), 0)"
    )


async def _create_queue(connection: asyncpg.Connection) -> None:
    for table, statement in _QUEUE_TABLES.items():
        await _create(connection, table, statement)
    await connection.execute(f"SET LOCAL statement_timeout = '{INDEX_BUILD_S}s'")
    try:
        await _create(connection, "tq_jobs_queue", f"CREATE INDEX {_QUEUE_INDEX}")
    except (asyncpg.InsufficientPrivilegeError, asyncpg.QueryCanceledError) as error:
        raise UnusableSchema(
            f"running without Redis needs an index that tq could not build ({error.message}); have the"
            f" table's owner run: CREATE INDEX CONCURRENTLY {_QUEUE_INDEX}"
        ) from error


async def _create(connection: asyncpg.Connection, name: str, statement: str) -> bool:
    """Create a missing table or index, and return whether it did. `IF NOT EXISTS` always needs CREATE."""
    is_missing = await connection.fetchval("SELECT to_regclass($1)", name) is None
    if is_missing:
        await connection.execute(statement)
    return is_missing
