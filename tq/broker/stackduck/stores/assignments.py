"""The table `tq_assignments`, which has the worker of each job's latest attempt.

Rows are written in the background, in batches, so that dispatching waits for nothing. There is no foreign
key: it would add triggers to `jobs`, and need a grant on it.
"""

from itertools import islice
from typing import NamedTuple

from tq.broker.stackduck.stores.optional_tables import OptionalTable, OptionalTables
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

ASSIGNMENTS = OptionalTable(
    "tq_assignments",
    "job_id UUID PRIMARY KEY, worker_id TEXT NOT NULL, attempt BIGINT NOT NULL,"
    " assigned_at TIMESTAMPTZ NOT NULL, token BIGINT NOT NULL",
    "the workers of jobs are not recorded",
)
WORKER_CHARS_MAX = 255
UNWRITTEN_MAX = 100_000
"""The most assignments that wait to be written to PostgreSQL. Further ones are dropped with a warning."""
WRITTEN_ROWS_MAX = 2_000
PRUNED_ROWS_MAX = 1_000
_WRITE = """
INSERT INTO tq_assignments AS known (job_id, worker_id, attempt, assigned_at, token)
SELECT * FROM unnest($1::uuid[], $2::text[], $3::bigint[], $4::timestamptz[], $5::bigint[]) AS given(id)
WHERE EXISTS (SELECT FROM jobs WHERE jobs.id = given.id) ORDER BY id
ON CONFLICT (job_id) DO UPDATE
SET worker_id = excluded.worker_id, attempt = excluded.attempt, assigned_at = excluded.assigned_at,
    token = excluded.token
WHERE known.token < excluded.token
"""
"""The SQL that stores assignments.

The fencing token orders the writes of different brokers, and the order by id prevents deadlocks.
"""
_WITHOUT_JOB = "NOT EXISTS (SELECT FROM jobs WHERE id = job_id)"
_FORGET = f"DELETE FROM tq_assignments WHERE job_id = ANY($1::uuid[]) AND {_WITHOUT_JOB}"
_PRUNE = f"""
WITH page AS (SELECT job_id FROM tq_assignments WHERE job_id >= $1 ORDER BY job_id LIMIT {PRUNED_ROWS_MAX}),
gone AS (DELETE FROM tq_assignments WHERE job_id = ANY(ARRAY(SELECT job_id FROM page)) AND {_WITHOUT_JOB})
SELECT job_id FROM page ORDER BY job_id OFFSET {PRUNED_ROWS_MAX - 1}
"""
_FIRST_ID = bytes(16)


class Assignment(NamedTuple):
    """A row, in column order."""

    job_id: bytes
    worker_id: str
    attempt: int
    assigned_us: int
    token: int


class Assignments:
    """Records which worker ran each job. Async methods raise StoreUnavailable."""

    def __init__(self, tables: OptionalTables) -> None:
        self._tables = tables
        self._unwritten: dict[bytes, Assignment] = {}
        self._is_dropping = False
        self._pruned_id = _FIRST_ID

    def record(self, job_id: bytes, worker_id: str, *, attempt: int, assigned_ms: int, token: int) -> None:
        """Keep an assignment for the next `flush`."""
        if len(self._unwritten) < UNWRITTEN_MAX or job_id in self._unwritten:
            name = worker_id[:WORKER_CHARS_MAX].replace("\0", "\ufffd")  # PostgreSQL text cannot hold NUL
            self._unwritten[job_id] = Assignment(job_id, name, attempt, assigned_ms * 1000, token)
        elif not self._is_dropping:
            self._is_dropping = True
            text = f"{UNWRITTEN_MAX:,} worker assignments wait for PostgreSQL; further ones are not recorded"
            _log.warning("assignments_dropped", text)

    async def flush(self) -> None:
        """Write the assignments recorded so far."""
        for _ in range(0, len(self._unwritten), WRITTEN_ROWS_MAX):
            batch = list(islice(self._unwritten.values(), WRITTEN_ROWS_MAX))
            await self._tables.fetch(ASSIGNMENTS, _WRITE, *zip(*batch, strict=True))
            for each in batch:
                if self._unwritten[each.job_id] is each:
                    del self._unwritten[each.job_id]
        self._is_dropping = False

    async def forget(self, ids: list[bytes]) -> None:
        """Delete the rows of jobs that were just deleted."""
        await self._tables.fetch(ASSIGNMENTS, _FORGET, ids)

    async def prune(self) -> None:
        """Delete rows whose job was deleted by another program. Successive calls cover the table."""
        last = await self._tables.fetch(ASSIGNMENTS, _PRUNE, self._pruned_id)
        self._pruned_id = last[0]["job_id"] if last else _FIRST_ID
