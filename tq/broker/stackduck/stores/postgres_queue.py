"""The queue of a deployment without Redis. It has the lease operations of `RedisQueue`, on PostgreSQL.

- A job is in the queue while its row is queued and no broker holds its lease.
- A job has a row in `tq_leases` from its first dispatch until it ends. Between attempts `broker` is NULL, and
  the row keeps the last fencing token and the number of lost workers.
- A running-set member is derived from the job's row and the retry count at dispatch.

Methods raise StoreUnavailable; the operation may then have taken effect.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress

import asyncpg

from tq.broker.stackduck.model.rates import Rates
from tq.broker.stackduck.model.stored import QUEUED, StoredJob, write_job
from tq.broker.stackduck.stores.availability import RETRY_MS, StoreRefused, StoreUnavailable
from tq.broker.stackduck.stores.batching import PAGE, batches
from tq.broker.stackduck.stores.postgres import ENDED, PostgresRows
from tq.broker.stackduck.stores.postgres_connection import INDEXES_ONLY, PostgresConnection
from tq.broker.stackduck.stores.redis_queue import (
    TAKE_BYTES,
    Dequeued,
    Finish,
    Lease,
    Taken,
    id_of,
    member_of,
)
from tq.errors import TqError

_LEASED = "EXISTS (SELECT FROM tq_leases WHERE job_id = jobs.id AND broker IS NOT NULL)"
_WAITS = f"lower(status) = 'queued' AND NOT {_LEASED}"
_UNFINISHED = f"EXISTS (SELECT FROM jobs WHERE id = lease.job_id AND lower(status) NOT IN {ENDED})"
TAKE = f"""
WITH due AS (
  SELECT job.*, rank
  FROM (SELECT DISTINCT unnest($1::text[])) AS wanted(name), generate_series(1, 3) AS rank, LATERAL (
    SELECT id, retry_count, COALESCE(scheduled_at, created_at) AS due_at, pg_column_size(payload) AS size
    FROM jobs
    WHERE job_type = wanted.name AND COALESCE(priority, 2) = rank
      AND COALESCE(scheduled_at, created_at) <= $3::timestamptz AND {_WAITS}
    ORDER BY COALESCE(scheduled_at, created_at) LIMIT $2
  ) AS job
  ORDER BY rank, due_at, id LIMIT $2
), leased AS (
  INSERT INTO tq_leases AS lease (job_id, token, broker, deadline_ms, retries)
  SELECT id, $4::bigint, $5::text, $6::bigint, COALESCE(retry_count, 0)
  FROM (SELECT *, sum(size) OVER (ORDER BY rank, due_at, id) - size AS bytes_before FROM due) AS sized
  WHERE bytes_before <= {TAKE_BYTES}
  ON CONFLICT (job_id) DO UPDATE
  SET token = GREATEST(lease.token + 1, excluded.token), broker = excluded.broker,
      deadline_ms = excluded.deadline_ms, retries = excluded.retries
  WHERE lease.broker IS NULL
  RETURNING job_id, token, lost
)
SELECT id, token, lost FROM due LEFT JOIN leased ON job_id = id ORDER BY rank, due_at, id
"""
"""The SQL that leases due jobs.

It reads one index range per type and priority, so jobs that are not due cost nothing. `token` is NULL for a
job that another broker leased first or that exceeds the byte limit.
"""
_FINISH = f"""
WITH given AS (SELECT * FROM unnest($1::uuid[], $2::bigint[], $3::int[]) AS given(id, token, lost)),
ended AS (
  DELETE FROM tq_leases AS lease USING given
  WHERE job_id = given.id AND given.token IN (0, lease.token) AND NOT {_UNFINISHED} RETURNING job_id
), released AS (
  UPDATE tq_leases AS lease
  SET broker = NULL, lost = CASE WHEN given.lost < 0 THEN 0 ELSE lease.lost + given.lost END FROM given
  WHERE job_id = given.id AND given.token IN (0, lease.token) AND broker IS NOT NULL AND {_UNFINISHED}
  RETURNING job_id
)
SELECT job_id FROM ended UNION ALL SELECT job_id FROM released
"""
_GIVEN = "unnest($1::uuid[], $2::bigint[], $3::bigint[], $4::text[]) AS given(id, token, deadline_ms, broker)"
_HOLD = f"""
UPDATE tq_leases AS lease SET broker = given.broker, deadline_ms = given.deadline_ms FROM {_GIVEN}
WHERE job_id = given.id AND lease.token = given.token AND lease.broker IS NOT NULL
"""
_RESTORE = f"""
INSERT INTO tq_leases AS lease (job_id, token, deadline_ms, broker, retries)
SELECT id, token, deadline_ms, broker, COALESCE(retry_count, 0) FROM {_GIVEN} JOIN jobs USING (id)
ON CONFLICT (job_id) DO UPDATE
SET token = excluded.token, broker = excluded.broker, deadline_ms = excluded.deadline_ms
WHERE lease.token < excluded.token
   OR lease.token = excluded.token AND COALESCE(lease.broker, excluded.broker) = excluded.broker
"""
_DROP_WITHOUT_ROW = """
DELETE FROM tq_leases WHERE job_id = ANY($1::uuid[]) AND NOT EXISTS (SELECT FROM jobs WHERE id = job_id)
"""
_LEASES = "SELECT job_id, token, deadline_ms, broker, retries FROM tq_leases WHERE broker IS NOT NULL"
_HEARTBEAT = """
WITH expired AS (DELETE FROM tq_brokers WHERE alive_until < now() - INTERVAL '1 hour' AND name <> $1)
INSERT INTO tq_brokers VALUES ($1, now() + $2::int * INTERVAL '1 millisecond')
ON CONFLICT (name) DO UPDATE SET alive_until = excluded.alive_until
"""
_ALIVE = "SELECT name FROM tq_brokers WHERE alive_until > now()"
_SET_ASIDE = f"""
WITH unleased AS (DELETE FROM tq_leases WHERE job_id = $1)
UPDATE jobs SET status = 'failed', error_message = $2, completed_at = now()
WHERE id = $1 AND lower(status) NOT IN {ENDED} RETURNING id
"""
_REQUEUE_UNLEASED = f"""
UPDATE jobs SET status = '{QUEUED}', started_at = NULL WHERE id = ANY(ARRAY(
  SELECT id FROM jobs
  WHERE status IN ('running', 'Running') AND updated_at < now() - $1::int * INTERVAL '1 millisecond'
    AND NOT {_LEASED}
  LIMIT {PAGE} FOR NO KEY UPDATE SKIP LOCKED
)) RETURNING id
"""


class PostgresQueue:
    """Leases jobs from PostgreSQL, in a deployment without Redis.

    `RedisQueue` documents the methods that both have.
    """

    def __init__(self, url: str, rows: PostgresRows, *, broker: str, alive_ms: int) -> None:
        self.store = rows.store
        self.broker = broker
        self._rows = rows
        self._alive_ms = alive_ms
        # Separate connections, so that leases, settles and heartbeats do not wait for each other.
        self._taking, self._finishing, self._liveness = (
            PostgresConnection(url, rows.store, settings=INDEXES_ONLY) for _ in range(3)
        )

    async def probe(self) -> None:
        """Renew this broker's liveness row. `PostgresRows.probe` is what ends an outage."""
        await self._liveness.fetch(_HEARTBEAT, self.broker, self._alive_ms)

    async def close(self, *, leaves_leases: bool = False) -> None:
        if not leaves_leases:
            with suppress(StoreUnavailable):
                await self._liveness.fetch("DELETE FROM tq_brokers WHERE name = $1", self.broker)
        for connection in (self._taking, self._finishing, self._liveness):
            await connection.close()

    # ------------------------------------------------------------ leases

    async def take(
        self,
        job_types: Iterable[str],
        limit: int,
        *,
        now_ms: int,
        deadline_ms: int,
        now_text: str,
        rates: Rates,
    ) -> Dequeued:
        """Lease due jobs. There are no `rates` without Redis."""
        # The jobs of one submit are created a microsecond apart, so include all of this millisecond.
        due_us = now_ms * 1000 + 999
        names = [name for name in job_types if "\0" not in name]  # no row can have such a type
        due = await self._taking.fetch(TAKE, names, limit, due_us, now_ms * 1000, self.broker, deadline_ms)
        leased = [row for row in due if row["token"] is not None]
        jobs = await self._jobs(row["id"] for row in leased)
        taken, stale = [], []
        for row in leased:
            job = jobs.get(row["id"])
            # Another broker may have run the job since the statement took its snapshot.
            if job is not None and job.status.lower() == "queued" and job.due_us <= due_us:
                taken.append(Taken(row["token"], row["lost"], _queued_text(job)))
            else:
                stale.append((row["id"], row["token"], 0))
        if stale:
            await self._release(stale)
        return Dequeued(len(taken), len(due) == limit or len(taken) < len(due), taken)

    async def finish(self, items: Sequence[Finish], *, now_us: int, now_text: str) -> list[bool]:
        """End the leases. The rows already have the outcomes."""
        done = await self._release([(item.job.job_id, item.token, item.lost) for item in items])
        return [not item.token or item.job.job_id in done for item in items]

    async def _release(self, runs: Sequence[tuple[bytes, int, int]]) -> set[bytes]:
        return {row["job_id"] for row in await self._finishing.fetch(_FINISH, *zip(*runs, strict=True))}

    async def hold(self, held: Iterable[tuple[Lease, bytes]], *, are_new: bool = False) -> None:
        for leases in batches([lease for lease, _ in held], lambda _: 1):
            await self._finishing.fetch(_RESTORE if are_new else _HOLD, *zip(*leases, strict=True))

    async def let_go(self, runs: Sequence[tuple[bytes, int, bytes]]) -> list[bool]:
        """Return whether each lease is gone. The broker that finishes a job also ends its lease."""
        ids = [job_id for job_id, _, _ in runs]
        if ids:
            await self._finishing.fetch(_DROP_WITHOUT_ROW, ids)
        leases = await self.lease_of(ids)
        return [lease is None or lease.token != run[1] for lease, run in zip(leases, runs, strict=True)]

    async def lease_of(self, ids: Sequence[bytes]) -> list[Lease | None]:
        found = {row["job_id"]: Lease(*row[:4]) for row in await self._leases_of(ids)}
        return [found.get(job_id) for job_id in ids]

    async def leases(self) -> AsyncIterator[Lease]:
        for row in await self._finishing.fetch(_LEASES):
            yield Lease(*row[:4])

    # ------------------------------------------------------------ reads

    async def running(self) -> AsyncIterator[tuple[bytes, float]]:
        async for row, member in self._members(await self._finishing.fetch(_LEASES)):
            yield member, row["deadline_ms"] / 1000

    async def running_member_of(self, job_id: bytes) -> bytes:
        return b"".join([member async for _, member in self._members(await self._leases_of([job_id]))])

    async def running_members_of(self, ids: Iterable[bytes]) -> AsyncIterator[dict[bytes, bytes]]:
        members = self._members(await self._leases_of(list(ids)))
        yield {row["job_id"]: member async for row, member in members}

    async def overdue(self, now_s: int) -> list[bytes]:
        leases = await self._finishing.fetch(f"{_LEASES} AND deadline_ms <= $1 LIMIT {PAGE}", now_s * 1000)
        return [member async for _, member in self._members(leases)]

    async def is_queued(self, job_type: str, job_id: bytes) -> bool:
        return bool(await self._finishing.fetch(f"SELECT id FROM jobs WHERE id = $1 AND {_WAITS}", job_id))

    async def depth(self) -> int:
        """Count the waiting jobs of all types."""
        rows = await self._rows.fetch("SELECT count(*) FROM jobs WHERE lower(status) = 'queued'")
        return int(rows[0][0])

    async def _leases_of(self, ids: Sequence[bytes]) -> list[asyncpg.Record]:
        return await self._finishing.fetch(f"{_LEASES} AND job_id = ANY($1::uuid[])", ids) if ids else []

    async def _members(self, leases: Sequence[asyncpg.Record]) -> AsyncIterator[tuple[asyncpg.Record, bytes]]:
        """Pair each lease whose job has a row with its running-set member."""
        for some in batches(leases, lambda _: 1):
            jobs = await self._jobs(row["job_id"] for row in some)
            for row in some:
                if job := jobs.get(row["job_id"]):
                    yield row, member_of(job.job_id, _queued_text(job._replace(retry_count=row["retries"])))

    async def _jobs(self, ids: Iterable[bytes]) -> dict[bytes, StoredJob]:
        wanted = list(ids)
        try:
            return await self._rows.find(wanted) if wanted else {}
        except StoreUnavailable:
            raise
        except TqError as error:
            raise StoreRefused(error.text, retry_after_ms=RETRY_MS) from error

    # ------------------------------------------------------------ maintenance

    async def alive(self, brokers: Sequence[str]) -> set[str]:
        return {row["name"] for row in await self._liveness.fetch(_ALIVE)}.intersection(brokers)

    async def try_become_reaper(self, ms: int) -> bool:
        """The live broker with the lowest name is the reaper, for as long as it lives."""
        first = await self._liveness.fetch(f"{_ALIVE} ORDER BY name LIMIT 1")
        return [row["name"] for row in first] == [self.broker]

    async def set_aside(self, key: str, member: bytes, *, reason: str, now_text: str) -> bool:
        """End the lease of an unusable job, and dead-letter it unless it has ended."""
        job_id = id_of(member[:36])
        return bool(job_id and await self._finishing.fetch(_SET_ASIDE, job_id, reason))

    async def requeue_unleased(self, age_ms: int) -> int:
        """Requeue a batch of rows that have been running without a lease for `age_ms`. Returns the count."""
        return len(await self._finishing.fetch(_REQUEUE_UNLEASED, age_ms))


def _queued_text(job: StoredJob) -> bytes:
    return write_job(job._replace(status=QUEUED, started_us=None)).encode()
