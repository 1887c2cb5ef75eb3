"""StackDuck's table: how it is read and written. Rows and jobs are the same thing here.

Rules of the file:
- A row that has ended is changed by nobody but an operator's retry, and by an earlier end that was acknowledged while
  PostgreSQL was away: whoever comes second learns that it had ended. So a job is completed once in the record, however
  often it ran.
- Rows are marked by id. (StackDuck itself marks some row of the type as running; what it says is not trusted for that.)

What `PostgresRows` says to StackDuck's table, as SQL. The rules stand there.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import asyncpg

from tq.broker.metrics.samples import DISK_BOUNDS_NS, Histogram
from tq.broker.stackduck.model import stored
from tq.broker.stackduck.model.payloads import InvalidJson, normalise
from tq.broker.stackduck.model.stored import ROW_STATUS, StoredJob
from tq.broker.stackduck.model.tasks import wrapped
from tq.broker.stackduck.stores.availability import Refused, Store, StoreAway
from tq.broker.stackduck.stores.batching import Lane, portions, weight, weight_of, weight_of_all
from tq.broker.stackduck.stores.postgres_connection import FIRST_US, Line
from tq.broker.stackduck.stores.schema import prepare
from tq.clock import Clock
from tq.errors import BadRequest, TqError

COLUMNS = (
    "id, job_type, payload, status, priority, retry_count, max_retries, error_message, delay, scheduled_at,"
    " started_at, completed_at, created_at, updated_at"
)
INSERT = f"""
INSERT INTO jobs ({COLUMNS})
SELECT u.id, u.job_type, u.payload::jsonb, u.status, u.priority, u.retry_count, u.max_retries, u.error_message, u.delay,
       u.scheduled_at, u.started_at, u.completed_at, COALESCE(u.created_at, NOW()), COALESCE(u.updated_at, NOW())
FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::int[], $6::int[], $7::int[], $8::text[], $9::int[],
            $10::timestamptz[], $11::timestamptz[], $12::timestamptz[], $13::timestamptz[], $14::timestamptz[])
  AS u({COLUMNS})
ON CONFLICT (id) DO NOTHING RETURNING id
"""
INSERT_ONE = f"""
INSERT INTO jobs ({COLUMNS})
VALUES ($1, $2, $3::text::jsonb, $4, $5, $6, $7, $8, $9, $10, $11, $12, COALESCE($13, NOW()), COALESCE($14, NOW()))
ON CONFLICT (id) DO NOTHING RETURNING id
"""
"""The same for one: it takes two thirds of the time, and jobs mostly come one by one."""
ENDED = "('" + "', '".join(stored.ENDED) + "')"
_UPDATE = """
UPDATE jobs SET status = CASE WHEN {runs_again} THEN jobs.status ELSE u.status END,
       retry_count = u.retry_count, max_retries = u.max_retries,
       error_message = u.error_message, scheduled_at = u.scheduled_at, completed_at = u.completed_at,
       started_at = CASE WHEN {runs_again} THEN jobs.started_at
                         WHEN u.completed_at IS NULL THEN u.started_at ELSE COALESCE(jobs.started_at, u.started_at) END
FROM unnest($1::uuid[], $2::text[], $3::int[], $4::int[], $5::text[], $6::timestamptz[], $7::timestamptz[],
            $8::timestamptz[], $9::timestamptz[], $10::bool[])
  AS u(id, status, retry_count, max_retries, error_message, scheduled_at, started_at, completed_at, updated_at, revives)
WHERE jobs.id = u.id
"""
CHANGE = f"""{_UPDATE.format(runs_again="FALSE")}
  AND (lower(jobs.status) IN {ENDED}) = u.revives
  AND (u.revives OR u.status = 'completed' OR u.retry_count >= COALESCE(jobs.retry_count, 0))
RETURNING jobs.id
"""
"""A retry may have been counted for somebody who had lost the lease: what is done is done all the same."""
_REVIVED_SINCE = """COALESCE(jobs.retry_count, 0) = 0 AND jobs.scheduled_at > u.completed_at
      AND jobs.scheduled_at IS DISTINCT FROM u.scheduled_at"""
"""As `revived` leaves a job. One that ended before its time, being cancelled, has the time that it had."""
_RUNS_AGAIN = "lower(u.status) = 'queued' AND jobs.status = 'running' AND jobs.started_at > u.updated_at"
"""It was handed out after this end. The retries do not tell: a mark counts none, nor does a job that is handed back."""
WRITE_DOWN = f"""{_UPDATE.format(runs_again=_RUNS_AGAIN)}
  AND CASE WHEN lower(u.status) IN {ENDED}
      THEN lower(jobs.status) NOT IN ('completed', lower(u.status)) AND ({_REVIVED_SINCE}) IS NOT TRUE
      ELSE lower(jobs.status) NOT IN {ENDED} AND u.retry_count >= COALESCE(jobs.retry_count, 0) END
RETURNING jobs.id
"""
"""An end that was acknowledged while PostgreSQL was away: whoever ended the job otherwise meanwhile was not told so. Another broker
may have written it down before, and an operator brought the job back."""
MARK = f"""
UPDATE jobs SET status = 'running', started_at = $2
WHERE id = ANY($1::uuid[]) AND lower(status) NOT IN {ENDED} AND (lower(status) = 'queued' OR NOT $3)
RETURNING id
"""
MARK_UNLOCKED = MARK.replace(
    "ANY($1::uuid[])",
    "ANY(ARRAY(SELECT id FROM jobs WHERE id = ANY($1::uuid[]) FOR NO KEY UPDATE SKIP LOCKED))",
)
"""The second try only: most locks are a broker's own, and over in a moment."""
OVER = f"""
SELECT jobs.id FROM unnest($1::uuid[], $2::int[]) AS run(id, retries) JOIN jobs USING (id)
WHERE lower(jobs.status) IN {ENDED} OR jobs.retry_count > run.retries
"""
RESULT = (
    "INSERT INTO tq_results SELECT * FROM unnest($1::uuid[], $2::bytea[]) ON CONFLICT (job_id) DO NOTHING"
)
RESULT_WITHOUT_ROW = """
INSERT INTO tq_results SELECT * FROM unnest($1::uuid[], $2::bytea[]) AS given(id, result)
WHERE NOT EXISTS (SELECT FROM jobs WHERE jobs.id = given.id) ON CONFLICT (job_id) DO NOTHING
"""


OLDEST = (FIRST_US, bytes(16))
"""Before the (created_at, id) of every row: where a walk through them begins."""
FEW = 4
"""So many rows are read at once, however large they are."""
UNPACKED = 8
"""How much larger a payload may be than what PostgreSQL makes of it on its disk; JSON is mostly less."""


class Change(NamedTuple):
    """What a row is to become. revives: it is one that has ended; otherwise it must not have."""

    job: StoredJob
    revives: bool = False
    result: bytes = b""


class _Way(NamedTuple):
    """How changes get into the table."""

    line: Line
    statement: str


class PostgresRows:
    """Raises StoreAway wherever it awaits."""

    def __init__(
        self,
        url: str,
        store: Store,
        on_fatal: Callable[[BaseException], None],
        clock: Clock,
        *,
        on_foreign: Callable[[bytes], None] = lambda job_id: None,
    ) -> None:
        """on_foreign: told of every job read whose payload StackDuck cannot read."""
        self.store = store
        self._on_foreign = on_foreign
        self._clock = clock
        self.commits = Histogram(DISK_BOUNDS_NS)
        self._writing, self._reading = Line(url, store), Line(url, store)
        self._changing = _Way(Line(url, store), CHANGE)
        # A mark that is lost with the machine is found again: the job is in the running set then, or in its queue.
        self._marking = Line(url, store, settings={"synchronous_commit": "off", "lock_timeout": "100ms"})
        # What is owed is tried again and again while its row is locked, and new ends are not to wait behind that.
        self._repaying = _Way(Line(url, store, settings={"lock_timeout": "100ms"}), WRITE_DOWN)
        self.inserts: Lane[Sequence[StoredJob], set[bytes]] = Lane(
            self._insert, on_fatal, weigh=weight_of_all
        )
        """A verb's jobs, all or none -> the ids that were new."""
        self.changes: Lane[Change, bool] = Lane(
            self._change, on_fatal, weigh=lambda change: weight(len(change.result))
        )
        """-> False when it had ended already (or, for one that revives, had not)."""

    async def look(self, *, may_migrate: bool = True) -> None:
        """See whether PostgreSQL is there, and bring its schema up. Raises StoreAway."""

        async def probe(connection: asyncpg.Connection) -> None:
            await connection.fetchval("SELECT 1")
            if may_migrate and not self.store.is_up:
                await prepare(connection)

        await self._reading.run(probe, is_probe=True)
        self.store.back()

    async def mark_running(self, ids: Sequence[bytes], *, at_us: int, is_strict: bool) -> set[bytes]:
        """Those that were marked: not ended, nor locked by somebody. is_strict: nor running anywhere."""
        try:
            rows = await self._marking.run(lambda c: c.fetch(MARK, ids, at_us, is_strict))
        except Refused:
            rows = await self.fetch(MARK_UNLOCKED, ids, at_us, is_strict)
        except asyncpg.PostgresError as error:
            raise _refusal(error) from error
        return {row["id"] for row in rows}

    async def over(self, runs: Sequence[tuple[bytes, int]]) -> set[bytes]:
        """Of these runs, (job id, retries before it), those that somebody has ended."""
        return {row["id"] for row in await self.fetch(OVER, *zip(*runs, strict=True))}

    async def have_ended(self, ids: Sequence[bytes]) -> dict[bytes, bool]:
        """Of those that have a row."""
        statement = f"SELECT id, lower(status) IN {ENDED} AS has_ended FROM jobs WHERE id = ANY($1::uuid[])"
        return {row["id"]: row["has_ended"] for row in await self.fetch(statement, ids)}

    async def find(self, ids: Iterable[bytes]) -> dict[bytes, StoredJob]:
        """Those that have a row."""
        wanted = list(ids)
        if len(wanted) > FEW:
            return {job.job_id: job async for job in self.each("WHERE id = ANY($1::uuid[])", wanted)}
        return await self._find(wanted)

    async def _find(self, ids: Sequence[bytes]) -> dict[bytes, StoredJob]:
        rows = await self.fetch(f"SELECT {COLUMNS} FROM jobs WHERE id = ANY($1::uuid[])", ids)
        return {row["id"]: self._job_of(row) for row in rows}

    def _job_of(self, row: asyncpg.Record) -> StoredJob:
        job = StoredJob(*row.values())
        try:
            return job._replace(payload=normalise(job.payload))
        except InvalidJson:
            # PostgreSQL takes longer numbers and deeper lists than serde_json. No row may stand in the way of the others,
            # and wrapped this one can go through Redis.
            self._on_foreign(job.job_id)
            return job._replace(payload=wrapped(job.payload.encode()))

    async def result_of(self, job_id: bytes) -> bytes | None:
        rows = await self.fetch("SELECT result FROM tq_results WHERE job_id = $1", job_id)
        return bytes(rows[0]["result"]) if rows else None

    async def results_of(self, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Of those that have one."""
        rows = await self.fetch("SELECT job_id, result FROM tq_results WHERE job_id = ANY($1::uuid[])", ids)
        return {row["job_id"]: bytes(row["result"]) for row in rows}

    async def list_jobs(self, where: str, *values: object) -> list[StoredJob]:
        """where: what follows `SELECT ... FROM jobs`."""
        return [job async for job in self.each(where, *values)]

    async def each(self, where: str, *values: object) -> AsyncIterator[StoredJob]:
        """The same one after the other, some megabytes at a time."""
        rows = await self.fetch(f"SELECT id, pg_column_size(payload) AS size FROM jobs {where}", *values)
        for some in portions(rows, lambda row: weight(UNPACKED * row["size"])):
            found = await self._find([row["id"] for row in some])
            for row in some:
                if row["id"] in found:
                    yield found[row["id"]]

    async def fetch(self, statement: str, *values: object) -> list[asyncpg.Record]:
        try:
            return list(await self._reading.run(lambda c: c.fetch(statement, *values)))
        except asyncpg.PostgresError as error:
            raise _refusal(error) from error

    async def insert_missing(self, jobs: Sequence[StoredJob]) -> dict[bytes, TqError]:
        """Rows for jobs that are known to Redis only; those that PostgreSQL refuses, with its reason."""
        return _refusals(await self._insert_apart(jobs))

    async def write_down(self, changes: Sequence[Change]) -> dict[bytes, TqError]:
        """Ends that the record missed, or has already; those that PostgreSQL refuses, with its reason."""
        try:
            ends = await self._change_all(changes, self._repaying)
        except Refused:
            ends = await self._change_apart(changes, self._repaying)
        locked = {job_id: end for job_id, end in ends.items() if isinstance(end, Refused)}
        return {**_refusals({job_id: ends[job_id] for job_id in ends.keys() - locked.keys()}), **locked}

    async def close(self) -> None:
        await self.inserts.stop()
        await self.changes.stop()
        for line in (self._writing, self._changing.line, self._reading, self._marking, self._repaying.line):
            await line.close()

    # ------------------------------------------------------------ batches

    async def _insert(self, verbs: Sequence[Sequence[StoredJob]]) -> list[set[bytes] | TqError]:
        try:
            added = await self._insert_all([job for jobs in verbs for job in jobs])
            return _shared_out(verbs, added)
        except asyncpg.PostgresError as error:
            if len(verbs) == 1:
                return [_refusal(error)]
        # One of them is at fault; the others must not suffer for it. Nor for an outage that comes when they are in the table.
        results: list[set[bytes] | TqError] = []
        for jobs in verbs:
            try:
                results.append(await self._insert_all(jobs))
            except asyncpg.PostgresError as error:
                results.append(_refusal(error))
            except StoreAway as error:
                results.append(error)
        return results

    async def _insert_apart(self, jobs: Sequence[StoredJob]) -> dict[bytes, set[bytes] | TqError]:
        """Each for itself, whatever becomes of the others."""
        ends: dict[bytes, set[bytes] | TqError] = {}
        for some in portions(jobs, weight_of):
            try:
                found = await self._insert([[job] for job in some])
            except StoreAway as error:
                found = [error] * len(some)
            ends |= zip([job.job_id for job in some], found, strict=True)
        return ends

    async def _insert_all(self, jobs: Sequence[StoredJob]) -> set[bytes]:
        began_ns = self._clock.monotonic_ns()
        if len(jobs) == 1:
            rows = await self._writing.run(lambda c: c.fetch(INSERT_ONE, *_row(jobs[0])))
        else:
            # Of an id that comes twice the first counts.
            columns = zip(*({job.job_id: _row(job) for job in reversed(jobs)}).values(), strict=True)
            rows = await self._writing.run(lambda c: c.fetch(INSERT, *columns))
        self.commits.observe(self._clock.monotonic_ns() - began_ns)
        return {row["id"] for row in rows}

    async def _change(self, changes: Sequence[Change]) -> list[bool | TqError]:
        ends: list[bool | TqError] = [False] * len(changes)
        first: dict[bytes, int] = {}
        later: list[int] = []
        for position, change in enumerate(changes):
            if first.setdefault(change.job.job_id, position) != position:
                later.append(position)
        done = await self._change_all([changes[position] for position in first.values()], self._changing)
        for job_id, position in first.items():
            ends[position] = done.get(job_id, False)
        # The second of two changes of one job sees what the first made of it.
        for position in later:
            done = await self._change_apart([changes[position]], self._changing)
            ends[position] = done.get(changes[position].job.job_id, False)
        return ends

    async def _change_all(self, changes: Sequence[Change], way: _Way) -> dict[bytes, bool | TqError]:
        """What became of each. A job that Redis knew and PostgreSQL did not is put on record as it ends."""
        try:
            done = await self._update(changes, way)
        except asyncpg.PostgresError as error:
            if len(changes) == 1:
                return {changes[0].job.job_id: _refusal(error)}
            # One of them is at fault; the others must not suffer for it.
            return await self._change_apart(changes, way)
        ends: dict[bytes, bool | TqError] = dict.fromkeys(done, True)
        unknown = [each for each in changes if each.job.job_id not in done]
        results = {each.job.job_id: each.result for each in unknown if each.result}
        if results:
            try:
                # Before the row: once that says that the job has ended, nobody brings its result again.
                await self.fetch(RESULT_WITHOUT_ROW, list(results), list(results.values()))
            except TqError as error:
                ends |= dict.fromkeys(results, error)
        jobs = [each.job for each in unknown if each.job.job_id not in ends]
        for job_id, end in (await self._insert_apart(jobs)).items():
            ends[job_id] = end if isinstance(end, TqError) else bool(end)
        return ends

    async def _change_apart(self, changes: Sequence[Change], way: _Way) -> dict[bytes, bool | TqError]:
        """Each for itself, whatever becomes of the others."""
        ends: dict[bytes, bool | TqError] = {}
        for each in changes:
            try:
                ends |= await self._change_all([each], way)
            except StoreAway as error:
                ends[each.job.job_id] = error
        return ends

    async def _update(self, changes: Sequence[Change], way: _Way) -> set[bytes]:
        columns = list(zip(*map(_change_row, changes), strict=True))
        results = [(change.job.job_id, change.result) for change in changes if change.result]

        async def use(connection: asyncpg.Connection) -> list[asyncpg.Record]:
            if not results:
                return list(await connection.fetch(way.statement, *columns))
            async with connection.transaction():
                rows = list(await connection.fetch(way.statement, *columns))
                ids = {row["id"] for row in rows}
                kept = [each for each in results if each[0] in ids]
                if kept:
                    await connection.execute(RESULT, *zip(*kept, strict=True))
                return rows

        return {row["id"] for row in await way.line.run(use)}


def _refusals(ends: Mapping[bytes, object]) -> dict[bytes, TqError]:
    """Those that PostgreSQL refuses. Raises StoreAway when it went before it had seen them all."""
    refused = {job_id: end for job_id, end in ends.items() if isinstance(end, TqError)}
    for end in refused.values():
        if isinstance(end, StoreAway):
            raise end
    return refused


def _shared_out(verbs: Sequence[Sequence[StoredJob]], added: set[bytes]) -> list[set[bytes] | TqError]:
    results: list[set[bytes] | TqError] = []
    for jobs in verbs:
        own = {job.job_id for job in jobs} & added
        added = added - own
        results.append(own)
    return results


def _row(job: StoredJob) -> tuple[object, ...]:
    return job._replace(
        status=ROW_STATUS.get(job.status, job.status),
        priority=job.rank,
        error_message=_kept(job.error_message),
    )


def _change_row(change: Change) -> tuple[object, ...]:
    job = change.job
    status = ROW_STATUS.get(job.status, job.status)
    return (
        *(job.job_id, status, job.retries, job.retries_max, _kept(job.error_message)),
        *(job.scheduled_us, job.started_us, job.completed_us, job.updated_us, change.revives),
    )


def _kept(text: str | None) -> str | None:
    """PostgreSQL keeps no NUL in a text."""
    return text.replace("\0", "\ufffd") if text and "\0" in text else text


def _refusal(error: asyncpg.PostgresError) -> TqError:
    if isinstance(error, (asyncpg.DataError, asyncpg.IntegrityConstraintViolationError)):
        return BadRequest(f"PostgreSQL does not take it: {str(error).splitlines()[0][:200]}")
    return TqError(f"PostgreSQL: {str(error).splitlines()[0][:200]}")
