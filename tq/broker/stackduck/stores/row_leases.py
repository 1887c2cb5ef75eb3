"""Leases recorded in StackDuck's `jobs` table, which let any broker dispatch jobs while Redis is down.

The table has no column for a lease, so a running row encodes one:

- `started_at` is the dispatch time in whole milliseconds, plus a tag in the microseconds that says where the
  job was taken from. Other rows were marked by a StackDuck server or by an old broker, which renew nothing.
- `updated_at`, which StackDuck's trigger sets from PostgreSQL's clock, is the holder's last renewal.

Methods raise StoreUnavailable; the operation may then have taken effect.
"""

from collections.abc import Sequence
from typing import NamedTuple

from tq.broker.stackduck.model.stored import QUEUED, RUNNING_S
from tq.broker.stackduck.stores.availability import StoreStatus
from tq.broker.stackduck.stores.batching import PAGE
from tq.broker.stackduck.stores.postgres_connection import INDEXES_ONLY, PostgresConnection

FROM_QUEUE, FROM_TABLE = 1, 2
"""The microseconds of `started_at` that say whether a job was taken from Redis or from the table."""
CANDIDATES_MAX = 2_000
"""The most job ids that one scan returns."""

_TAG = "extract(microseconds FROM started_at)::int % 1000"
WAS_CLAIMED = f"{_TAG} = {FROM_TABLE}"
"""The SQL condition that the last attempt was taken from the table, so Redis may still queue the job."""
# Lists of spellings, because StackDuck's index is on `status`, not on `lower(status)`.
_QUEUED = "status IN ('queued', 'Queued', 'QUEUED')"
_RUNNING = "status IN ('running', 'Running')"
_DUE_AT = "COALESCE(scheduled_at, created_at)"


def is_leased(alive_ms: str, *tags: int) -> str:
    """Return the SQL condition that a live broker holds the row. `alive_ms` is a parameter such as `$2`."""
    return (
        f"({_RUNNING} AND {_TAG} IN ({', '.join(map(str, tags))})"
        f" AND updated_at > now() - {alive_ms}::int * INTERVAL '1 millisecond') IS TRUE"
    )


SCAN = f"""
SELECT id FROM jobs
WHERE {_QUEUED} AND job_type || '' = ANY($1::text[]) AND {_DUE_AT} <= $2::timestamptz
  AND ($3::timestamptz IS NULL OR updated_at >= $3::timestamptz)
ORDER BY COALESCE(priority, 2), {_DUE_AT}, id LIMIT {CANDIDATES_MAX}
"""
"""The SQL that scans for queued jobs.

`|| ''` rules out the index on `job_type`, which also holds every finished job.
"""
_CLAIM = f"""
UPDATE jobs SET status = 'running', started_at = $2 WHERE id = ANY(ARRAY(
  SELECT id FROM jobs WHERE id = ANY($1::uuid[]) AND lower(status) = 'queued' AND {_DUE_AT} <= $3::timestamptz
  FOR NO KEY UPDATE SKIP LOCKED
)) RETURNING id
"""
_RENEW = """
WITH held AS (
  SELECT id, run.started_at FROM unnest($1::uuid[], $2::timestamptz[]) AS run(id, started_at)
  JOIN jobs USING (id)
  WHERE lower(status) = 'running' OR lower(status) = 'queued' AND updated_at < run.started_at
  FOR NO KEY UPDATE OF jobs SKIP LOCKED
)
UPDATE jobs SET status = 'running', updated_at = now(),
  started_at = CASE WHEN lower(status) = 'running' THEN jobs.started_at ELSE held.started_at END
FROM held WHERE jobs.id = held.id
"""
_ADOPT = f"""
UPDATE jobs
SET started_at = date_trunc('milliseconds', started_at) - INTERVAL '{1000 - FROM_TABLE} microseconds'
FROM unnest($1::uuid[], $2::timestamptz[]) AS run(id, before)
WHERE jobs.id = run.id AND lower(status) = 'running' AND started_at < run.before RETURNING jobs.id
"""
_REQUEUE_EXPIRED = f"""
UPDATE jobs SET status = '{QUEUED}', started_at = NULL WHERE id = ANY(ARRAY(
  SELECT id FROM jobs
  WHERE {_RUNNING} AND updated_at < now() - INTERVAL '1 millisecond'
    * CASE WHEN {_TAG} IN ({FROM_QUEUE}, {FROM_TABLE}) THEN $1::int ELSE {RUNNING_S * 1000} END
  LIMIT {PAGE} FOR NO KEY UPDATE SKIP LOCKED
)) RETURNING id, job_type
"""
_LEASED = f"SELECT id FROM jobs WHERE id = ANY($1::uuid[]) AND {is_leased('$2', FROM_QUEUE, FROM_TABLE)}"
_STATES = """
SELECT id, lower(status), GREATEST(retry_count, 0), started_at FROM jobs WHERE id = ANY($1::uuid[])
"""


class RowState(NamedTuple):
    """What a row says about its job's attempts. `status` is in lower case."""

    status: str
    retries: int
    started_us: int | None

    @property
    def table_lease_ms(self) -> int:
        """The start of the running attempt if it was claimed or adopted in the table, else 0."""
        started_ms, tag = divmod(self.started_us or 0, 1000)
        return started_ms if self.status == "running" and tag == FROM_TABLE else 0


class RowLeases:
    def __init__(self, url: str, store: StoreStatus, *, alive_ms: int) -> None:
        """Prepare to connect. A lease expires `alive_ms` after its last renewal."""
        self._alive_ms = alive_ms
        self._connection = PostgresConnection(url, store, settings=INDEXES_ONLY)

    async def scan(self, job_types: Sequence[str], *, now_ms: int, since_us: int | None) -> list[bytes]:
        """Return the first due jobs by priority. `since_us` leaves out rows that last changed before it."""
        names = [name for name in job_types if "\0" not in name]  # no row can have such a type
        return [row["id"] for row in await self._connection.fetch(SCAN, names, _end_of(now_ms), since_us)]

    async def claim(self, ids: Sequence[bytes], *, now_ms: int) -> set[bytes]:
        """Lease the jobs that are still queued, due and unlocked, and return their ids."""
        rows = await self._connection.fetch(_CLAIM, ids, now_ms * 1000 + FROM_TABLE, _end_of(now_ms))
        return {row["id"] for row in rows}

    async def renew(self, runs: Sequence[tuple[bytes, int]]) -> None:
        """Renew leases, given as (job id, start in ms).

        It also marks as running the rows that could not be marked at dispatch.
        """
        starts = [started_ms * 1000 + FROM_QUEUE for _, started_ms in runs]
        await self._connection.fetch(_RENEW, [job_id for job_id, _ in runs], starts)

    async def adopt(self, runs: Sequence[tuple[bytes, int]]) -> set[bytes]:
        """Take over attempts, given as (job id, token), and return the ids of those that are still current.

        A token is at least its dispatch time in microseconds, so a later start is another attempt. Adoption
        moves the start back by a millisecond, which tells the previous holder that the worker has moved.
        """
        before = [(token // 1000 + 1) * 1000 for _, token in runs]
        rows = await self._connection.fetch(_ADOPT, [job_id for job_id, _ in runs], before)
        return {row["id"] for row in rows}

    async def requeue_expired(self) -> dict[bytes, str]:
        """Requeue a batch of jobs whose lease has expired, and return their types by id."""
        rows = await self._connection.fetch(_REQUEUE_EXPIRED, self._alive_ms)
        return {row["id"]: row["job_type"] for row in rows}

    async def leased(self, ids: Sequence[bytes]) -> set[bytes]:
        """Return the jobs that a live broker holds."""
        return {row["id"] for row in await self._connection.fetch(_LEASED, ids, self._alive_ms)}

    async def states(self, ids: Sequence[bytes]) -> dict[bytes, RowState]:
        """Return the states of these jobs. Those without a row are omitted."""
        return {row[0]: RowState(*row[1:]) for row in await self._connection.fetch(_STATES, ids)}

    async def close(self) -> None:
        await self._connection.close()


def _end_of(ms: int) -> int:
    """Return the last microsecond of a millisecond.

    The jobs of one submit are created a microsecond apart, so all of this millisecond is due.
    """
    return ms * 1000 + 999
