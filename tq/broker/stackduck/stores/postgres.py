"""Reads and writes of StackDuck's `jobs` table.

- A finished row changes only through a manual retry, or an earlier outcome that was acknowledged during a
  PostgreSQL outage. A job is therefore recorded as completed once, however often it ran.
- Rows are marked running by id. StackDuck marks an arbitrary row of the type, so its marks are not trusted.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import asyncpg

from tq.broker.metrics.samples import DISK_BOUNDS_NS, Histogram
from tq.broker.stackduck.model import stored
from tq.broker.stackduck.model.payloads import InvalidJson, normalise
from tq.broker.stackduck.model.stored import ROW_STATUS, StoredJob
from tq.broker.stackduck.model.tasks import wrapped
from tq.broker.stackduck.stores.availability import StoreRefused, StoreStatus, StoreUnavailable
from tq.broker.stackduck.stores.batching import Batcher, batches, weight, weight_of, weight_of_all
from tq.broker.stackduck.stores.postgres_connection import FIRST_US, PostgresConnection
from tq.broker.stackduck.stores.row_leases import FROM_TABLE, is_leased
from tq.broker.stackduck.stores.schema import UnusableSchema, prepare
from tq.clock import Clock
from tq.errors import BadRequest, TqError

COLUMNS = (
    "id, job_type, payload, status, priority, retry_count, max_retries, error_message, delay, scheduled_at,"
    " started_at, completed_at, created_at, updated_at"
)
INSERT = f"""
INSERT INTO jobs ({COLUMNS})
SELECT u.id, u.job_type, u.payload::jsonb, u.status, u.priority, u.retry_count, u.max_retries,
       u.error_message, u.delay, u.scheduled_at, u.started_at, u.completed_at,
       COALESCE(u.created_at, NOW()), COALESCE(u.updated_at, NOW())
FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::int[], $6::int[], $7::int[], $8::text[],
            $9::int[], $10::timestamptz[], $11::timestamptz[], $12::timestamptz[], $13::timestamptz[],
            $14::timestamptz[])
  AS u({COLUMNS})
ON CONFLICT (id) DO NOTHING RETURNING id
"""
INSERT_ONE = f"""
INSERT INTO jobs ({COLUMNS})
VALUES ($1, $2, $3::text::jsonb, $4, $5, $6, $7, $8, $9, $10, $11, $12, COALESCE($13, NOW()),
        COALESCE($14, NOW()))
ON CONFLICT (id) DO NOTHING RETURNING id
"""
"""The SQL that inserts one row, which is the common case and takes two thirds of the time."""
ENDED = "('" + "', '".join(stored.ENDED) + "')"
_UPDATE = """
UPDATE jobs SET status = CASE WHEN {runs_again} THEN jobs.status ELSE u.status END,
       retry_count = u.retry_count, max_retries = u.max_retries,
       error_message = u.error_message, scheduled_at = u.scheduled_at, completed_at = u.completed_at,
       started_at = CASE WHEN {runs_again} THEN jobs.started_at
                         WHEN u.completed_at IS NULL THEN u.started_at
                           ELSE COALESCE(jobs.started_at, u.started_at) END
FROM unnest($1::uuid[], $2::text[], $3::int[], $4::int[], $5::text[], $6::timestamptz[], $7::timestamptz[],
            $8::timestamptz[], $9::timestamptz[], $10::bool[])
  AS u(id, status, retry_count, max_retries, error_message, scheduled_at, started_at, completed_at,
    updated_at, revives)
WHERE jobs.id = u.id
"""
CHANGE = f"""{_UPDATE.format(runs_again="FALSE")}
  AND (lower(jobs.status) IN {ENDED}) = u.revives
  AND (u.revives OR u.status = 'completed' OR u.retry_count >= COALESCE(jobs.retry_count, 0))
RETURNING jobs.id
"""
"""The SQL that updates rows. A completion applies even if a retry was already counted for the lost lease."""
_REVIVED_SINCE = """COALESCE(jobs.retry_count, 0) = 0 AND jobs.scheduled_at > u.completed_at
      AND jobs.scheduled_at IS DISTINCT FROM u.scheduled_at"""
"""The SQL condition that a job was retried manually.

One that was cancelled before it was due keeps its original schedule.
"""
_RUNS_AGAIN = "lower(u.status) = 'queued' AND jobs.status = 'running' AND jobs.started_at > u.updated_at"
"""The SQL condition that a job was dispatched again after the outcome that is being written.

Retry counts cannot tell, because a dispatch and a release add none.
"""
APPLY_PENDING = f"""{_UPDATE.format(runs_again=_RUNS_AGAIN)}
  AND CASE WHEN lower(u.status) IN {ENDED}
      THEN lower(jobs.status) NOT IN ('completed', lower(u.status)) AND ({_REVIVED_SINCE}) IS NOT TRUE
      ELSE lower(jobs.status) NOT IN {ENDED} AND u.retry_count >= COALESCE(jobs.retry_count, 0) END
RETURNING jobs.id
"""
"""The SQL that writes an outcome which Redis has kept during a PostgreSQL outage.

It overrides a different outcome, which was never acknowledged, unless another broker has already applied it
and the job was retried since.
"""
MARK = f"""
UPDATE jobs SET status = 'running', started_at = $2
WHERE id = ANY($1::uuid[]) AND lower(status) NOT IN {ENDED} AND (lower(status) = 'queued' OR NOT $3)
  AND COALESCE(retry_count, 0) <= ($4::int[])[array_position($1::uuid[], id)]
  AND NOT {is_leased("$5", FROM_TABLE)}
RETURNING id
"""
"""The SQL that marks jobs as running.

Skips a queue entry that was overtaken while Redis was down: its attempt is over or is running.
"""
MARK_UNLOCKED = MARK.replace(
    "ANY($1::uuid[])",
    "ANY(ARRAY(SELECT id FROM jobs WHERE id = ANY($1::uuid[]) FOR NO KEY UPDATE SKIP LOCKED))",
)
"""A variant of MARK that skips locked rows.

It is used only on the second try, since most locks are a broker's own and brief.
"""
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
"""A (created_at, id) position that sorts before every row."""
UNSIZED_ROWS_MAX = 4
"""The most rows that are fetched together without checking their size."""
COMPRESSION_RATIO = 8
"""Assumed upper bound on PostgreSQL's compression ratio for payloads."""


class Change(NamedTuple):
    """A row update. It applies only to a finished row if `revives` is set, else to an unfinished one."""

    job: StoredJob
    revives: bool = False
    result: bytes = b""


class _Writer(NamedTuple):
    """A connection and the statement that applies changes on it."""

    connection: PostgresConnection
    statement: str


class PostgresRows:
    """The jobs in PostgreSQL. Async methods raise StoreUnavailable."""

    def __init__(
        self,
        url: str,
        store: StoreStatus,
        on_fatal: Callable[[BaseException], None],
        clock: Clock,
        *,
        on_foreign: Callable[[bytes], None] = lambda job_id: None,
        is_queue: bool = False,
    ) -> None:
        """Prepare to connect. `on_foreign` is called for each job read whose payload StackDuck cannot parse.

        `is_queue` adds the tables of `PostgresQueue` to the schema.
        """
        self._is_queue = is_queue
        self.store = store
        self._on_foreign = on_foreign
        self._clock = clock
        self.commits = Histogram(DISK_BOUNDS_NS)
        self._writing, self._reading = PostgresConnection(url, store), PostgresConnection(url, store)
        self._changing = _Writer(PostgresConnection(url, store), CHANGE)
        # A mark lost in a crash is recoverable, because Redis still has the job.
        self._marking = PostgresConnection(
            url, store, settings={"synchronous_commit": "off", "lock_timeout": "100ms"}
        )
        # Pending writes retry while a row is locked, so they must not block new outcomes.
        self._replaying = _Writer(
            PostgresConnection(url, store, settings={"lock_timeout": "100ms"}), APPLY_PENDING
        )
        self.inserts: Batcher[Sequence[StoredJob], set[bytes]] = Batcher(
            self._insert, on_fatal, weigh=weight_of_all
        )
        """Inserts one request's jobs atomically and returns the new ids."""
        self.changes: Batcher[Change, bool] = Batcher(
            self._change, on_fatal, weigh=lambda change: weight(len(change.result))
        )
        """Applies row updates, and returns False for one that did not apply."""

    async def probe(self, *, may_migrate: bool = True) -> None:
        """Probe PostgreSQL, and migrate the schema after an outage or at startup. Raises UnusableSchema."""

        async def probe(connection: asyncpg.Connection) -> None:
            await connection.fetchval("SELECT 1")
            if may_migrate and not self.store.is_up:
                await prepare(connection, is_queue=self._is_queue)

        try:
            await self._reading.run(probe, is_probe=True)
        except UnusableSchema as error:
            self.store.mark_down(error)
            raise
        self.store.mark_up()

    async def mark_running(
        self, jobs: Sequence[StoredJob], *, at_us: int, is_strict: bool, alive_ms: int
    ) -> set[bytes]:
        """Mark unfinished, unlocked rows and return their ids. `is_strict` also skips running ones."""
        values = [job.job_id for job in jobs], at_us, is_strict, [job.retries for job in jobs], alive_ms
        try:
            rows = await self._marking.run(lambda c: c.fetch(MARK, *values))
        except StoreRefused:
            rows = await self.fetch(MARK_UNLOCKED, *values)
        except asyncpg.PostgresError as error:
            raise _refusal(error) from error
        return {row["id"] for row in rows}

    async def over(self, runs: Sequence[tuple[bytes, int]]) -> set[bytes]:
        """Return the ids of the attempts, given as (job id, earlier retries), that are already over."""
        return {row["id"] for row in await self.fetch(OVER, *zip(*runs, strict=True))}

    async def have_ended(self, ids: Sequence[bytes]) -> dict[bytes, bool]:
        """Return whether each job has ended. Jobs without a row are omitted."""
        statement = f"SELECT id, lower(status) IN {ENDED} AS has_ended FROM jobs WHERE id = ANY($1::uuid[])"
        return {row["id"]: row["has_ended"] for row in await self.fetch(statement, ids)}

    async def find(self, ids: Iterable[bytes]) -> dict[bytes, StoredJob]:
        """Return the jobs with these ids. Those without a row are omitted."""
        wanted = list(ids)
        if len(wanted) > UNSIZED_ROWS_MAX:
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
            # PostgreSQL accepts longer numbers and deeper nesting than serde_json. Wrap the payload so that
            # this row can pass through Redis and does not block others.
            self._on_foreign(job.job_id)
            return job._replace(payload=wrapped(job.payload.encode()))

    async def result_of(self, job_id: bytes) -> bytes | None:
        rows = await self.fetch("SELECT result FROM tq_results WHERE job_id = $1", job_id)
        return bytes(rows[0]["result"]) if rows else None

    async def results_of(self, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the results of these jobs. Those without a result are omitted."""
        rows = await self.fetch("SELECT job_id, result FROM tq_results WHERE job_id = ANY($1::uuid[])", ids)
        return {row["job_id"]: bytes(row["result"]) for row in rows}

    async def list_jobs(self, where: str, *values: object) -> list[StoredJob]:
        """Return the matching jobs. where: what follows `SELECT ... FROM jobs`."""
        return [job async for job in self.each(where, *values)]

    async def each(self, where: str, *values: object) -> AsyncIterator[StoredJob]:
        """Like `list_jobs`, but fetch a few megabytes at a time."""
        rows = await self.fetch(f"SELECT id, pg_column_size(payload) AS size FROM jobs {where}", *values)
        for some in batches(rows, lambda row: weight(COMPRESSION_RATIO * row["size"])):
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
        """Insert rows for jobs that only Redis has, and return the errors of rejected ones."""
        return _refusals(await self._insert_each(jobs))

    async def apply_pending(self, changes: Sequence[Change]) -> dict[bytes, TqError]:
        """Apply pending writes idempotently, and return the errors of rejected ones."""
        try:
            outcomes = await self._change_all(changes, self._replaying)
        except StoreRefused:
            outcomes = await self._change_each(changes, self._replaying)
        locked = {
            job_id: outcome for job_id, outcome in outcomes.items() if isinstance(outcome, StoreRefused)
        }
        return {
            **_refusals({job_id: outcomes[job_id] for job_id in outcomes.keys() - locked.keys()}),
            **locked,
        }

    async def close(self) -> None:
        await self.inserts.stop()
        await self.changes.stop()
        for connection in (
            self._writing,
            self._changing.connection,
            self._reading,
            self._marking,
            self._replaying.connection,
        ):
            await connection.close()

    # ------------------------------------------------------------ batches

    async def _insert(self, requests: Sequence[Sequence[StoredJob]]) -> list[set[bytes] | TqError]:
        try:
            added = await self._insert_all([job for jobs in requests for job in jobs])
            return _ids_per_request(requests, added)
        except asyncpg.PostgresError as error:
            if len(requests) == 1:
                return [_refusal(error)]
        # Retry each request alone, so that a bad one, or an outage part-way, does not fail the others.
        results: list[set[bytes] | TqError] = []
        for jobs in requests:
            try:
                results.append(await self._insert_all(jobs))
            except asyncpg.PostgresError as error:
                results.append(_refusal(error))
            except StoreUnavailable as error:
                results.append(error)
        return results

    async def _insert_each(self, jobs: Sequence[StoredJob]) -> dict[bytes, set[bytes] | TqError]:
        """Insert jobs so that each succeeds or fails independently."""
        outcomes: dict[bytes, set[bytes] | TqError] = {}
        for some in batches(jobs, weight_of):
            try:
                found = await self._insert([[job] for job in some])
            except StoreUnavailable as error:
                found = [error] * len(some)
            outcomes |= zip([job.job_id for job in some], found, strict=True)
        return outcomes

    async def _insert_all(self, jobs: Sequence[StoredJob]) -> set[bytes]:
        began_ns = self._clock.monotonic_ns()
        if len(jobs) == 1:
            rows = await self._writing.run(lambda c: c.fetch(INSERT_ONE, *_row(jobs[0])))
        else:
            # The first of duplicate ids wins.
            columns = zip(*({job.job_id: _row(job) for job in reversed(jobs)}).values(), strict=True)
            rows = await self._writing.run(lambda c: c.fetch(INSERT, *columns))
        self.commits.observe(self._clock.monotonic_ns() - began_ns)
        return {row["id"] for row in rows}

    async def _change(self, changes: Sequence[Change]) -> list[bool | TqError]:
        outcomes: list[bool | TqError] = [False] * len(changes)
        first: dict[bytes, int] = {}
        later: list[int] = []
        for position, change in enumerate(changes):
            if first.setdefault(change.job.job_id, position) != position:
                later.append(position)
        done = await self._change_all([changes[position] for position in first.values()], self._changing)
        for job_id, position in first.items():
            outcomes[position] = done.get(job_id, False)
        # Apply further changes to the same job one by one, in order.
        for position in later:
            done = await self._change_each([changes[position]], self._changing)
            outcomes[position] = done.get(changes[position].job.job_id, False)
        return outcomes

    async def _change_all(self, changes: Sequence[Change], writer: _Writer) -> dict[bytes, bool | TqError]:
        """Apply changes and return each one's outcome. A job without a row gets one."""
        try:
            done = await self._update(changes, writer)
        except asyncpg.PostgresError as error:
            if len(changes) == 1:
                return {changes[0].job.job_id: _refusal(error)}
            # Retry each change alone, so that a bad one does not fail the others.
            return await self._change_each(changes, writer)
        outcomes: dict[bytes, bool | TqError] = dict.fromkeys(done, True)
        unknown = [each for each in changes if each.job.job_id not in done]
        results = {each.job.job_id: each.result for each in unknown if each.result}
        if results:
            try:
                # Write the result first: once the row is finished, the result is never resent.
                await self.fetch(RESULT_WITHOUT_ROW, list(results), list(results.values()))
            except TqError as error:
                outcomes |= dict.fromkeys(results, error)
        jobs = [each.job for each in unknown if each.job.job_id not in outcomes]
        for job_id, outcome in (await self._insert_each(jobs)).items():
            outcomes[job_id] = outcome if isinstance(outcome, TqError) else bool(outcome)
        return outcomes

    async def _change_each(self, changes: Sequence[Change], writer: _Writer) -> dict[bytes, bool | TqError]:
        """Apply changes so that each succeeds or fails independently."""
        outcomes: dict[bytes, bool | TqError] = {}
        for each in changes:
            try:
                outcomes |= await self._change_all([each], writer)
            except StoreUnavailable as error:
                outcomes[each.job.job_id] = error
        return outcomes

    async def _update(self, changes: Sequence[Change], writer: _Writer) -> set[bytes]:
        columns = list(zip(*map(_change_row, changes), strict=True))
        results = [(change.job.job_id, change.result) for change in changes if change.result]

        async def use(connection: asyncpg.Connection) -> list[asyncpg.Record]:
            if not results:
                return list(await connection.fetch(writer.statement, *columns))
            async with connection.transaction():
                rows = list(await connection.fetch(writer.statement, *columns))
                ids = {row["id"] for row in rows}
                kept = [each for each in results if each[0] in ids]
                if kept:
                    await connection.execute(RESULT, *zip(*kept, strict=True))
                return rows

        return {row["id"] for row in await writer.connection.run(use)}


def _refusals(outcomes: Mapping[bytes, object]) -> dict[bytes, TqError]:
    """Return the rejections. Raises StoreUnavailable if an outage interrupted the batch."""
    refused = {job_id: outcome for job_id, outcome in outcomes.items() if isinstance(outcome, TqError)}
    for outcome in refused.values():
        if isinstance(outcome, StoreUnavailable):
            raise outcome
    return refused


def _ids_per_request(
    requests: Sequence[Sequence[StoredJob]], added: set[bytes]
) -> list[set[bytes] | TqError]:
    """Divide the added ids among their requests.

    An id that several requests have counts for the first. It empties `added`.
    """
    results: list[set[bytes] | TqError] = []
    for jobs in requests:
        own = {job.job_id for job in jobs} & added
        added -= own
        results.append(own)
    return results


def _row(job: StoredJob) -> tuple[object, ...]:
    return job._replace(
        status=ROW_STATUS.get(job.status, job.status),
        priority=job.rank,
        error_message=_without_nul(job.error_message),
    )


def _change_row(change: Change) -> tuple[object, ...]:
    job = change.job
    status = ROW_STATUS.get(job.status, job.status)
    return (
        job.job_id,
        status,
        job.retries,
        job.retries_max,
        _without_nul(job.error_message),
        job.scheduled_us,
        job.started_us,
        job.completed_us,
        job.updated_us,
        change.revives,
    )


def _without_nul(text: str | None) -> str | None:
    """Replace NUL, which PostgreSQL text cannot hold."""
    return text.replace("\0", "\ufffd") if text and "\0" in text else text


def _refusal(error: asyncpg.PostgresError) -> TqError:
    if isinstance(error, (asyncpg.DataError, asyncpg.IntegrityConstraintViolationError)):
        return BadRequest(f"PostgreSQL rejected it: {str(error).splitlines()[0][:200]}")
    return TqError(f"PostgreSQL: {str(error).splitlines()[0][:200]}")
