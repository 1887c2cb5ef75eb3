"""Requeues jobs whose lease has expired, sets aside malformed members and rescores due jobs.

- One broker at a time reaps for the deployment. Each also reaps leases that it lost track of itself.
- No broker is considered dead until Redis has been up for longer than the liveness timeout.
- PostgreSQL decides. A running job whose row is finished is removed, one whose row shows a retry is requeued
  accordingly, and any other has lost its worker.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType

from tq.broker.stackduck.backend.context import BackendContext, format_time
from tq.broker.stackduck.backend.recovery.orphans import Orphans
from tq.broker.stackduck.backend.settle import Settler
from tq.broker.stackduck.backend.submit import Submitter
from tq.broker.stackduck.backend.transitions import apply_outcome
from tq.broker.stackduck.model.stored import (
    PRIORITY_OFFSET_S,
    QUEUE_PREFIX,
    QUEUED,
    READY_BELOW,
    RUNNING_KEY,
    BadJob,
    StoredJob,
    read_job,
    score_of,
    split_running,
)
from tq.broker.stackduck.stores.availability import StoreRefused
from tq.broker.stackduck.stores.batching import batches, weight_of
from tq.broker.stackduck.stores.postgres import Change
from tq.broker.stackduck.stores.redis_queue import Finish, Lease, RedisQueue, id_of
from tq.model.task import Cause
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

WINDOW_S = 10
"""How far behind the clocks of StackDuck servers may be, when due jobs are looked for by score."""
SCAN_BACKOFF_FACTOR = 20
"""The least pause between full scans of a queue, as a multiple of a scan's duration."""
_NONE: Mapping[bytes, Lease] = MappingProxyType({})


class Reaper:
    def __init__(self, context: BackendContext, settler: Settler, submitter: Submitter) -> None:
        self._context = context
        self._settler = settler
        self._orphans = Orphans(context, submitter)
        self._orphans_ms = 0
        self._scanned: dict[str, int] = {}
        self._again_ms: dict[str, int] = {}
        self.job_types: list[str] = []
        """Job types that had a queue at the last sweep."""
        self._misused: dict[str, str] = {}
        """The actual Redis type of each queue key that is not a sorted set."""

    async def sweep(self) -> None:
        """Run one pass. Raises StoreUnavailable."""
        context = self._context
        queue, intervals = context.queue, context.intervals
        if context.redis is not None:
            await self._refresh_queues(context.redis)
        is_reaper = await queue.try_become_reaper(2 * intervals.sweep_ms)
        if is_reaper:
            await self.requeue_overdue()
        if queue.store.up_for_ms > self._context.intervals.grace_ms:
            await self.requeue_abandoned(others=is_reaper)
        if not is_reaper or context.is_spilling:  # jobs in memory would look like orphans
            return
        now_ms = context.clock.now_ms()
        if (
            min(queue.store.up_for_ms, context.rows.store.up_for_ms) > intervals.orphan_ms
            and now_ms > self._orphans_ms
        ):
            await self._orphans.scan(but=list(self._misused))
            self._orphans_ms = now_ms + (0 if self._orphans.is_urgent else intervals.orphans_every_ms)

    async def _refresh_queues(self, redis: RedisQueue) -> None:
        self.job_types, misused = await redis.queues()
        for job_type in misused.keys() - self._misused.keys():
            _log.error(
                "queue_misused",
                f"{QUEUE_PREFIX}{job_type} holds a {misused[job_type]}, not a queue: jobs of this type wait"
                " in PostgreSQL until the key is renamed or deleted",
            )
        self._misused = misused

    # ------------------------------------------------------------ dead workers

    async def requeue_overdue(self) -> None:
        """Time out jobs that have run for 30 minutes, including those dispatched by a StackDuck server."""
        context = self._context
        now_ms = context.clock.now_ms()
        found = []
        for member in await context.queue.overdue(now_ms // 1000):
            job = await self._read(member)
            if job is not None and job.job_id not in context.sessions.held:
                found.append((job, member))
        await self._requeue(found, Cause.TIMEOUT, "the lease expired without a result")

    async def requeue_abandoned(self, *, others: bool) -> None:
        """Requeue own leases whose Redis reply was lost and, with `others`, those of dead brokers."""
        context = self._context
        left: dict[bytes, Lease] = {}
        owners: dict[str, list[Lease]] = {}
        async for lease in context.queue.leases():
            if others or lease.broker == context.queue.broker:
                owners.setdefault(lease.broker, []).append(lease)
        alive = await context.queue.alive(list(owners)) if owners else set[str]()
        now_ms = context.clock.now_ms()
        for broker, leases in owners.items():
            if broker == context.queue.broker:
                fresh_ms = (now_ms - self._context.intervals.grace_ms) * 1000
                mine = [
                    one for one in leases if one.job_id not in context.sessions.held and one.token < fresh_ms
                ]
                left.update((lease.job_id, lease) for lease in mine)
            elif broker not in alive:
                left.update((lease.job_id, lease) for lease in leases)
        if not left:
            return
        found = []
        async for member, _ in context.queue.running():
            if id_of(member[:36]) in left and (job := await self._read(member)) is not None:
                found.append((job, member))
        # A StackDuck server finished the rest.
        rest = left.keys() - {job.job_id for job, _ in found}
        await context.queue.let_go([(job_id, left[job_id].token, b"") for job_id in rest])
        # This uses no retry: a live worker resumes its jobs on another broker, and a StackDuck consumer may
        # not have seen them yet.
        await self._requeue(found, Cause.RELEASED, "its broker was lost", judged=left)

    async def _requeue(
        self,
        found: Sequence[tuple[StoredJob, bytes]],
        cause: int,
        error: str,
        *,
        judged: Mapping[bytes, Lease] = _NONE,
    ) -> None:
        """Requeue the jobs of stale leases.

        `judged` holds the leases found to be stale. A job whose lease has changed since is left alone.
        """
        context, count = self._context, 0
        for page in batches(found, lambda one: weight_of(one[0])):
            ids = [job.job_id for job, _ in page]
            rows = await context.rows.find(ids)
            leases = await context.queue.lease_of(ids)
            # A broker that cannot reach Redis still renews its rows.
            renewed = await context.row_leases.leased(ids) if judged and context.redis else set()
            for (job, member), lease in zip(page, leases, strict=True):
                if judged.get(job.job_id, lease) != lease or job.job_id in context.sessions.held:
                    continue  # its worker has reconnected
                if job.job_id in renewed:
                    continue
                count += 1
                self._requeue_one(job, rows.get(job.job_id), member, lease, cause=cause, error=error)
        if count:
            context.counters.swept += count
            _log.warning("jobs_swept", f"{count} jobs were requeued: {error}", count=count)

    def _requeue_one(
        self,
        job: StoredJob,
        row: StoredJob | None,
        member: bytes,
        lease: Lease | None,
        *,
        cause: int,
        error: str,
    ) -> None:
        token = lease.token if lease is not None else 0
        settler = self._settler
        if row is not None and row.has_ended:
            settler.finish_later(Finish(row, token, member, requeues=False))
        elif row is not None and row.retries > job.retries:
            # The failure reached PostgreSQL but not Redis.
            settler.finish_later(Finish(row._replace(status=QUEUED), token, member, requeues=True))
        elif row is not None and row.status.lower() == "queued" and lease is not None:
            # Released or never dispatched, since tq marks a row before delivery.
            settler.finish_later(Finish(job._replace(status=QUEUED), token, member, requeues=True))
        else:
            transition = apply_outcome(job, cause=cause, now_us=self._context.now_us, error=error)
            finish = Finish(
                transition.job, token, member, transition.requeues, transition.letter, transition.lost
            )
            settler.end(Change(transition.job), finish, lambda _: None)

    async def _read(self, member: bytes) -> StoredJob | None:
        """Parse a running-set member, setting it aside if it is malformed."""
        try:
            return read_job(split_running(member.decode()))
        except (BadJob, UnicodeDecodeError) as error:
            await set_aside(self._context, RUNNING_KEY, member, f"malformed job: {error}")
            return None

    # ------------------------------------------------------------ scores

    async def rescore(self) -> None:
        """Move due jobs enqueued by a StackDuck server into the score band of their priority.

        StackDuck offsets scores by priority, so newly due jobs are at now, now + 1000 or now + 2000. A job
        scheduled in the past can be anywhere in between, so each queue is also scanned fully from time to
        time. Types that this broker's workers serve are checked even if they had no queue at the last sweep.
        """
        redis = self._context.redis
        if redis is None:
            return
        served = {job_type for session in self._context.sessions for job_type in session.job_types}
        for job_type in sorted(served.union(self.job_types)):
            with suppress(StoreRefused):  # a key of the wrong type must not block other queues
                await self._rescore_type(redis, job_type, self._context.clock.now_ms() // 1000)

    async def _rescore_type(self, redis: RedisQueue, job_type: str, now_s: int) -> None:
        since = self._scanned.get(job_type)
        clock = self._context.clock
        began_ms = clock.monotonic_ms()
        if since is None or began_ms >= self._again_ms[job_type]:
            await self._rescore_between(redis, job_type, READY_BELOW, now_s + 2 * PRIORITY_OFFSET_S)
            took_ms = clock.monotonic_ms() - began_ms
            self._again_ms[job_type] = began_ms + max(
                self._context.intervals.sweep_ms, SCAN_BACKOFF_FACTOR * took_ms
            )
        else:
            for offset in (0, PRIORITY_OFFSET_S, 2 * PRIORITY_OFFSET_S):
                low = READY_BELOW if not offset else since - WINDOW_S + offset
                await self._rescore_between(redis, job_type, low, now_s + offset)
        self._scanned[job_type] = now_s

    async def _rescore_between(self, redis: RedisQueue, job_type: str, low: int, high: int) -> None:
        offset = 0
        while members := await redis.queue_page(job_type, low, high, offset):
            offset += len(members) - await self._rescore_members(redis, job_type, members)

    async def _rescore_members(self, redis: RedisQueue, job_type: str, members: Sequence[bytes]) -> int:
        """Return the number of members that left the score range."""
        context = self._context
        scored: list[tuple[float, bytes]] = []
        moved = 0
        for member in members:
            try:
                job = read_job(member.decode())
            except (BadJob, UnicodeDecodeError) as error:
                moved += await set_aside(context, QUEUE_PREFIX + job_type, member, f"malformed job: {error}")
                continue
            score = score_of(job, context.now_us)
            if score < READY_BELOW:
                scored.append((score, member))
        if scored:
            await redis.rescore(job_type, scored)
            context.wake.set()
        return moved + len(scored)


async def set_aside(context: BackendContext, key: str, member: bytes, reason: str) -> bool:
    context.counters.set_aside += 1
    _log.warning("member_set_aside", f"a member of {key} was set aside: {reason[:200]}")
    return await context.queue.set_aside(
        key, member, reason=reason, now_text=format_time(context.clock.now_ms())
    )
