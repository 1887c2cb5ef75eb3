"""Requeues unfinished rows that Redis lacks, after a failed submit or settle or a loss of Redis data.

A row is requeued when two consecutive scans find it. Each scan covers ROWS_MAX rows, oldest first, and moves
on when it finds none, so that jobs scheduled far ahead do not hide later ones.
"""

from collections.abc import Collection, Sequence

from tq.broker.stackduck.backend.context import BackendContext
from tq.broker.stackduck.backend.submit import Submitter
from tq.broker.stackduck.model.stored import QUEUED, BadJob, read_job
from tq.broker.stackduck.stores.postgres import OLDEST
from tq.broker.stackduck.stores.postgres_queue import PostgresQueue
from tq.broker.stackduck.stores.redis_queue import RedisQueue, id_of
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

ROWS_MAX = 10_000
_WAITING = """lower(status) IN ('queued', 'running') AND updated_at < $1"""
_SCAN = f"""
SELECT id, job_type, created_at FROM jobs
WHERE {_WAITING} AND job_type <> ALL($2::text[]) AND (created_at, id) > ($3::timestamptz, $4::uuid)
ORDER BY created_at, id LIMIT $5
"""


class Orphans:
    def __init__(self, context: BackendContext, submitter: Submitter) -> None:
        self._context = context
        self._submitter = submitter
        self._after = OLDEST
        self.suspects: Collection[bytes] = ()
        """The jobs that the previous scan found in no queue. A second such finding requeues them."""
        self._has_found = False
        """Whether this pass has found a job that is in no queue.

        If so, its remaining scans run without delay.
        """

    @property
    def is_urgent(self) -> bool:
        return bool(self.suspects) or self._has_found

    async def scan(self, *, but: Sequence[str]) -> int:
        """Requeue the jobs that two scans in a row found in no queue, and return their number.

        Jobs of the types in `but` are skipped.
        """
        context, queue = self._context, self._context.queue
        if isinstance(queue, PostgresQueue):
            return await self._requeue_unleased(queue)
        before_us = (context.clock.now_ms() - context.intervals.orphan_ms) * 1000
        rows = await context.rows.fetch(_SCAN, before_us, but, *self._after, ROWS_MAX)
        lost = await self._lost(queue, {row["id"]: row["job_type"] for row in rows})
        again = [job_id for job_id in lost if job_id in self.suspects]
        self.suspects = set(lost)
        if lost:
            self._has_found = True
        elif len(rows) < ROWS_MAX:
            self._after, self._has_found = OLDEST, False
        else:
            self._after = (rows[-1]["created_at"], rows[-1]["id"])
        count = 0
        async for job in context.rows.each(f"WHERE {_WAITING} AND id = ANY($2::uuid[])", before_us, again):
            self._submitter.put([job._replace(status=QUEUED, started_us=None)])
            count += 1
        if count:
            context.counters.requeued += count
            _log.warning("rows_requeued", f"{count} jobs were in no queue", count=count)
        return count

    async def _requeue_unleased(self, queue: PostgresQueue) -> int:
        """Requeue the running jobs that have no lease.

        Without Redis every queued row is in the queue, so only running ones can be orphans.
        """
        count = await queue.requeue_unleased(self._context.intervals.orphan_ms)
        self._has_found = bool(count)
        if count:
            self._context.counters.requeued += count
            self._context.wake.set()
            text = (
                f"{count} jobs were running without a lease; if a StackDuck server or a broker with Redis"
                " still uses this database, jobs run twice until this broker has the same Redis"
            )
            _log.warning("rows_requeued", text, count=count)
        return count

    async def _lost(self, redis: RedisQueue, types: dict[bytes, str]) -> list[bytes]:
        """Return the jobs that are not queued, running, leased here or awaiting a pending write."""
        if not types:
            return []
        known = await known_to_redis(redis, sorted(set(types.values())))
        held = self._context.sessions.held
        lost = [job_id for job_id in types if job_id not in known and job_id not in held]
        pending_writes = await redis.pending_writes.among(lost)
        return [job_id for job_id in lost if job_id not in pending_writes]


async def known_to_redis(redis: RedisQueue, job_types: Sequence[str]) -> set[bytes]:
    """Ids of everything in these queues and in the running set."""
    known: set[bytes] = set()
    async for member, _ in redis.running():
        known.add(id_of(member[:36]))
    for job_type in job_types:
        async for member in redis.members(job_type):
            known.add(id_of(member[7:43]) if member.startswith(b'{"id":"') else _id_in(member))
    return known


def _id_in(member: bytes) -> bytes:
    """Parse a member whose first key is not the id. Returns empty bytes if it is malformed."""
    try:
        return read_job(member.decode()).job_id
    except BadJob, UnicodeDecodeError:
        return b""
