"""What a project's settings mean for its workers: their slots, and databases that they cannot share."""

from collections.abc import Iterator, Mapping
from typing import Any

from tq import BadRequest

CONCURRENCY_MAX = 10_000
"""The highest TQ_CONCURRENCY, as for `--concurrency`."""
SQLITE_TIMEOUT_S_MIN = 5
"""The shortest lock timeout for SQLite, which is the default of `sqlite3.connect`."""


def default_concurrency(setting: object) -> int | None:
    """Check the value of TQ_CONCURRENCY. Raises BadRequest."""
    if setting is None or (type(setting) is int and 1 <= setting <= CONCURRENCY_MAX):
        return setting
    raise BadRequest(
        f"TQ_CONCURRENCY in the Django settings is {setting!r}; "
        f"it must be an integer from 1 to {CONCURRENCY_MAX:,}"
    )


def sqlite_problems(databases: Mapping[str, Mapping[str, Any]], tasks_at_once_max: int) -> Iterator[str]:
    """Describe each entry of DATABASES that will fail when a worker shares it, and its remedy.

    It does not connect.
    """
    for alias, database in databases.items():
        engine, name = str(database.get("ENGINE")), str(database.get("NAME"))
        if "sqlite" not in engine and "spatialite" not in engine:
            continue
        setting, options = f"DATABASES[{alias!r}]", database.get("OPTIONS") or {}
        parameters = name.partition("?")[2].split("&") if name.startswith("file:") else []
        if name.removeprefix("file:").partition("?")[0] == ":memory:" or "mode=memory" in parameters:
            yield f"{setting} is in memory, so tasks cannot see your application's data; set NAME to a file"
        elif "mode=ro" not in parameters and "immutable=1" not in parameters:
            yield from _locking_problems(setting, options, tasks_at_once_max)


def _locking_problems(setting: str, options: Mapping[str, Any], tasks_at_once_max: int) -> Iterator[str]:
    if str(options.get("transaction_mode")).upper() not in ("IMMEDIATE", "EXCLUSIVE"):
        # A transaction that has read cannot wait for the write lock, whatever the timeout.
        yield (
            f"{setting} is SQLite with deferred transactions, so requests and tasks that write together fail "
            """with 'database is locked'; add "transaction_mode": "IMMEDIATE", "timeout": 20 to its OPTIONS"""
        )
    elif isinstance(timeout := options.get("timeout"), int | float) and timeout < SQLITE_TIMEOUT_S_MIN:
        yield (
            f"{setting} waits only {timeout} s for SQLite's write lock, so requests and tasks may fail with "
            """'database is locked'; set "timeout": 20 in its OPTIONS"""
        )
    if tasks_at_once_max > 1:
        yield (
            f"{setting} is SQLite, which has one writer and no row locks, but this worker runs "
            "several tasks at once, which can fail or overwrite each other's changes; set "
            "TQ_CONCURRENCY = 1 in the Django settings, and start it "
            "without --processes or a number for --concurrency"
        )
