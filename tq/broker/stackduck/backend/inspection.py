"""Read-only inspection of a StackDuck deployment: `python -m tq.broker.stackduck.backend.inspection COMMAND`.

    read     print every job once, including those that only Redis has
    check    compare Redis with PostgreSQL

Set REDIS_URL and DATABASE_URL. The output is JSON lines for `tq-admin`, which does not import the broker; the
last `event` is done or refused. Exits with 0, 1 after `refused`, or 2 for invalid arguments.
"""

import asyncio
import base64
import json
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence

from tq.broker.stackduck.model.enqueue import PRIORITY_OF
from tq.broker.stackduck.model.names import task_type_of
from tq.broker.stackduck.model.stored import (
    DEFAULT_DELAY_S,
    DLQ_PREFIX,
    FAILED,
    QUEUE_PREFIX,
    BadJob,
    StoredJob,
    parse_time,
    read_job,
    split_running,
)
from tq.broker.stackduck.model.tasks import ms_of, payload_bytes
from tq.broker.stackduck.stores.availability import StoreStatus
from tq.broker.stackduck.stores.batching import PAGE
from tq.broker.stackduck.stores.postgres import OLDEST, PostgresRows
from tq.broker.stackduck.stores.redis_queue import RedisQueue
from tq.clock import SystemClock
from tq.errors import TqError
from tq.model.ids import to_text
from tq.model.urls import check_url

WAITING, IDLE, DEAD, COMPLETED, CANCELLED = "waiting", "idle", "dead", "completed", "cancelled"
"""An IDLE job is in no queue and has a status that is never dispatched."""
RUN = ("queued", "running")
KIND_OF = {"failed": DEAD, "completed": COMPLETED, "cancelled": CANCELLED}
NAMED_MAX = 100
"""The most job ids that are listed for each kind of finding."""


class Deployment:
    """Read-only access to both stores, which must be reachable."""

    def __init__(self, redis_url: str, database_url: str) -> None:
        clock = SystemClock()
        self.redis = RedisQueue(redis_url, StoreStatus("Redis", clock), broker="inspection", alive_ms=1)
        self.foreign: set[bytes] = set()
        """Jobs whose payload no StackDuck server can read."""
        self.rows = PostgresRows(
            database_url, StoreStatus("PostgreSQL", clock), _raise, clock, on_foreign=self.foreign.add
        )
        self.bad: list[str] = []

    async def open(self) -> None:
        """Connect to both stores. Raises StoreUnavailable."""
        await self.rows.probe(may_migrate=False)
        await self.redis.reach()

    async def close(self) -> None:
        await self.rows.close()
        await self.redis.close(leaves_leases=True)  # there is no liveness key to delete

    async def all_rows(self) -> AsyncIterator[StoredJob]:
        """Yield every job, oldest first."""
        after, last = OLDEST, None
        while after != last:
            last = after
            async for job in self.rows.each(
                "WHERE (created_at, id) > ($1::timestamptz, $2::uuid) ORDER BY created_at, id LIMIT $3",
                *after,
                PAGE,
            ):
                yield job
                after = (job.created_us or 0, job.job_id)

    async def with_results(self, jobs: AsyncIterator[StoredJob]) -> AsyncIterator[tuple[StoredJob, bytes]]:
        """Pair each job with its result, if any."""
        has_results = (await self.rows.fetch("SELECT to_regclass('tq_results') AS found"))[0][
            "found"
        ] is not None
        page: list[StoredJob] = []

        async def joined() -> list[tuple[StoredJob, bytes]]:
            found = await self.rows.results_of([job.job_id for job in page]) if has_results else {}
            return [(job, found.get(job.job_id, b"")) for job in page]

        async for job in jobs:
            page.append(job)
            if len(page) == PAGE:
                for each in await joined():
                    yield each
                page.clear()
        for each in await joined():
            yield each

    async def pending_writes(self) -> dict[bytes, StoredJob]:
        """Return the jobs whose outcome has not reached PostgreSQL yet."""
        jobs = [self._read(text) async for text in self.redis.pending_writes.each()]
        return {job.job_id: job for job in jobs if job is not None}

    async def queued(self) -> AsyncIterator[StoredJob]:
        for job_type in (await self.redis.queues()).fit:
            async for member in self.redis.members(job_type):
                job = self._read(member)
                if job is not None:
                    yield job

    async def running(self) -> AsyncIterator[StoredJob]:
        async for member, _ in self.redis.running():
            try:
                text = split_running(member.decode())
            except (BadJob, UnicodeDecodeError) as error:
                self._note(member, error)
                continue
            job = self._read(text.encode())
            if job is not None:
                yield job

    async def letters(self) -> AsyncIterator[StoredJob]:
        for job_type in (await self.redis.dead_letter_lists()).fit:
            start = 0
            while page := await self.redis.cleanup.letters(job_type, start):
                start += len(page)
                for entry in page:
                    job = self._letter(entry)
                    if job is not None:
                        yield job

    async def misused(self) -> list[str]:
        """List queue and dead-letter keys of the wrong Redis type."""
        queues, letters = await self.redis.queues(), await self.redis.dead_letter_lists()
        return [
            f"{prefix}{name} (a {kind})"
            for prefix, keys in ((QUEUE_PREFIX, queues), (DLQ_PREFIX, letters))
            for name, kind in keys.misused.items()
        ]

    def _read(self, member: bytes) -> StoredJob | None:
        try:
            return read_job(member.decode())
        except (BadJob, UnicodeDecodeError) as error:
            self._note(member, error)
            return None

    def _letter(self, entry: bytes) -> StoredJob | None:
        try:
            found = json.loads(entry)
            created = found.get("original_created_at")
            job = {"id": found["job_id"], "status": FAILED, "error_message": found["reason"]}
            kept = {
                key: found.get(key) for key in ("job_type", "payload", "max_retries", "retry_count", "delay")
            }
            read = read_job(json.dumps({**job, **kept}))
            failed = found.get("failed_at")
            return read._replace(
                created_us=parse_time(created) if created else None,
                completed_us=parse_time(failed) if failed else None,
            )
        except (BadJob, ValueError, KeyError, TypeError, AttributeError) as error:
            self._note(entry, error)
            return None

    def _note(self, member: bytes, error: Exception) -> None:
        self.bad.append(f"{member[:60].decode('ascii', 'backslashreplace')}: {error}")


async def read(deployment: Deployment) -> None:
    """Print one line per job, then the counts."""
    counts: Counter[str] = Counter()
    seen: set[bytes] = set()
    in_queue = {job.job_id async for job in deployment.queued()}
    in_running = {job.job_id async for job in deployment.running()}
    deployment.bad.clear()
    pending_writes = await deployment.pending_writes()

    def emit_job(job: StoredJob, kind: str, source: str, result: bytes = b"") -> None:
        if job.job_id in seen:
            return
        seen.add(job.job_id)
        counts[source] += 1
        _emit("job", **_task(job, kind, result))

    async for row, result in deployment.with_results(deployment.all_rows()):
        job = pending_writes.get(row.job_id, row)
        kind = KIND_OF.get(job.status.lower(), WAITING)
        source = "history"
        if job is not row:
            result = await deployment.redis.pending_writes.result_of(job.job_id) or result
        if kind == WAITING:
            source = (
                "running"
                if job.job_id in in_running
                else "queue"
                if job.job_id in in_queue
                else "orphan_rows"
            )
            if source == "orphan_rows" and job.status.lower() not in RUN:
                kind = IDLE
        elif kind == DEAD:
            source = "dead_letters"
        emit_job(job, kind, source, result)
    async for job in deployment.queued():
        emit_job(job, WAITING, "redis_only")
    async for job in deployment.running():
        emit_job(job, WAITING, "redis_only")
    async for job in deployment.letters():
        emit_job(job, DEAD, "dead_letters")
    _emit("done", counts={**counts, "unreadable": len(deployment.bad)}, unreadable=deployment.bad[:NAMED_MAX])


async def check(deployment: Deployment) -> None:
    """Print the differences between the stores."""
    waiting: set[bytes] = set()
    ended: set[bytes] = set()
    others: set[bytes] = set()
    pending_writes = await deployment.pending_writes()
    async for row in deployment.all_rows():
        job = pending_writes.get(row.job_id, row)
        runs = job.status.lower() in RUN
        (ended if job.has_ended else waiting if runs else others).add(job.job_id)
    queued = Counter([job.job_id async for job in deployment.queued()])
    running = Counter([job.job_id async for job in deployment.running()])
    in_redis = queued.keys() | running.keys()
    sets = {
        "rows_in_no_queue": waiting - in_redis,
        "rows_nobody_runs": others - in_redis,
        "jobs_without_a_row": in_redis - waiting - ended - others,
        "ended_but_in_redis": in_redis & ended,
        "more_than_once": {each for each in in_redis if queued[each] + running[each] > 1},
        "payloads_stackduck_cannot_read": deployment.foreign,
        "changes_postgresql_lacks": set(pending_writes),
    }
    findings = {name: sorted(map(to_text, found)) for name, found in sets.items()}
    findings["misused_keys"] = await deployment.misused()
    _emit(
        "done",
        counts={
            "rows_waiting": len(waiting),
            "rows_ended": len(ended),
            "queued": queued.total(),
            "running": running.total(),
            "unreadable": len(deployment.bad),
            **{name: len(found) for name, found in findings.items()},
        },
        findings={name: found[:NAMED_MAX] for name, found in findings.items()},
        unreadable=deployment.bad[:NAMED_MAX],
    )


COMMANDS = {"read": read, "check": check}


def main(arguments: Sequence[str]) -> int:
    urls = os.environ.get("REDIS_URL"), os.environ.get("DATABASE_URL")
    if len(arguments) != 1 or arguments[0] not in COMMANDS or not urls[0] or not urls[1]:
        sys.stderr.write(__doc__ or "")
        return 2

    async def run(redis_url: str, database_url: str) -> None:
        check_url(redis_url, "redis_url")
        check_url(database_url, "database_url")
        deployment = Deployment(redis_url, database_url)
        try:
            await deployment.open()
            await COMMANDS[arguments[0]](deployment)
        finally:
            await deployment.close()

    try:
        asyncio.run(run(urls[0], urls[1]))
    except TqError as error:
        _emit("refused", text=error.text)
        return 1
    return 0


def _task(job: StoredJob, kind: str, result: bytes) -> dict[str, object]:
    """Return the fields needed to recreate a job as a native task."""
    return {
        "kind": kind,
        "task_id": to_text(job.job_id),
        "task_type": task_type_of(job.job_type),
        "status": job.status,
        "payload": base64.b64encode(payload_bytes(job.payload)).decode(),
        "priority": PRIORITY_OF[job.rank],
        "max_retries": job.retries_max,
        "retry_count": job.retries,
        "delay_s": job.delay_s or DEFAULT_DELAY_S,
        "schedule_at_ms": ms_of(job.scheduled_us),
        "created_ms": ms_of(job.created_us),
        "started_ms": ms_of(job.started_us),
        "ended_ms": ms_of(job.completed_us or job.updated_us),
        "result": base64.b64encode(result).decode(),
        "error": job.error_message or "",
    }


def _emit(event: str, **fields: object) -> None:
    sys.stdout.write(json.dumps({"event": event, **fields}) + "\n")
    sys.stdout.flush()


def _raise(error: BaseException) -> None:
    raise error


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
