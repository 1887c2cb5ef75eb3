"""Dispatches due jobs to workers with free slots.

- Rounds run one at a time: on a local change, on another broker's notification, and every POLL_S while a
  worker has capacity, because StackDuck servers send no notifications.
- A job is leased in the queue, marked in PostgreSQL, then delivered, even if PostgreSQL is down or the
  row locked.
- During a Redis outage, jobs are claimed in PostgreSQL. While Redis is full, those that it refused are
  dispatched from memory. Neither applies to a type with a rate limit, which only Redis can enforce.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from math import inf

from tq.broker.stackduck.backend.context import BackendContext, format_time
from tq.broker.stackduck.backend.recovery.lost_leases import restore_leases
from tq.broker.stackduck.backend.sessions import LeasedJob, Session, round_robin
from tq.broker.stackduck.backend.settle import Settler, finish_of
from tq.broker.stackduck.backend.table_fallback import TableFallback
from tq.broker.stackduck.backend.transitions import apply_outcome
from tq.broker.stackduck.model.enqueue import LEASE_MS
from tq.broker.stackduck.model.stored import QUEUED, RUNNING, RUNNING_KEY, BadJob, StoredJob, read_job
from tq.broker.stackduck.stores.availability import StoreInterrupted, StoreUnavailable
from tq.broker.stackduck.stores.postgres import Change
from tq.broker.stackduck.stores.redis_queue import Finish, RedisQueue, Taken, member_of
from tq.broker.stackduck.stores.row_leases import FROM_QUEUE, RowState
from tq.errors import TqError
from tq.model.task import Cause
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

POLL_S = 0.2
"""Maximum delay before a job enqueued by a StackDuck server is seen."""
SHOW_AFTER_S = 0.1
"""Delay before the cache shows a job as running. PostgreSQL shows it immediately."""
TAKE_MAX = 200
"""The most jobs that one Redis script leases. Redis is blocked while it runs."""

INTERRUPTED_MARKS_MAX = 100
"""How many interrupted updates of rows to `running` are remembered. There is one per PostgreSQL outage."""


class JobDispatcher:
    def __init__(self, context: BackendContext, settler: Settler, table: TableFallback) -> None:
        self._table = table
        self._context = context
        self._settler = settler
        self._is_stopped = False
        self._token = 0
        self._limited_until_s = inf
        """When a rate limit that the last round met allows another job, on the event loop's clock."""
        self._interrupted_marks_us: deque[int] = deque(maxlen=INTERRUPTED_MARKS_MAX)
        """The timestamps of the updates to `running` whose reply was lost.

        A row that started at one of them belongs to this broker.
        """
        self._locked: list[StoredJob] = []
        """The jobs from the fallback queue whose rows are locked.

        This round skips them to dispatch others.
        """

    async def run(self) -> None:
        """Dispatch until `stop`."""
        wake, now_s = self._context.wake, asyncio.get_running_loop().time
        while not self._is_stopped:
            wants = bool(self._context.sessions.with_capacity())
            try:
                async with asyncio.timeout_at(
                    min(self._limited_until_s, now_s() + POLL_S) if wants else None
                ):
                    await wake.wait()
            except TimeoutError:
                pass
            wake.clear()
            self._limited_until_s = inf
            await self._round()

    def stop(self) -> None:
        self._is_stopped = True
        self._context.wake.set()

    async def _round(self) -> None:
        sessions = self._context.sessions
        after_round, self._context.after_round = self._context.after_round, []
        # A claim without a wait is answered by the first round that starts after it.
        immediate = [
            (each, each.claim) for each in sessions if each.claim is not None and each.claim.timer is None
        ]
        for job_types, group in sessions.with_capacity().items():
            # Use only the capacity that is free now. A busy group would otherwise starve the others.
            left, has_more = _free_slots(group), True
            while has_more and not self._is_stopped:
                limit = min(left, _free_slots(sessions.present(group)), TAKE_MAX)
                if not limit:
                    break
                count, has_more = await self._serve(job_types, group, limit)
                left -= count
        if self._locked:
            self._context.fallback.add(self._locked, self._context.now_us)
            self._locked.clear()
        for session, claim in immediate:
            if session.claim is claim:
                sessions.end_claim(session)
        for callback in after_round:
            callback()

    async def _serve(self, job_types: tuple[str, ...], group: list[Session], limit: int) -> tuple[int, bool]:
        """Dispatch up to `limit` jobs. Returns the count and whether more may be due."""
        context = self._context
        await context.limits.catch_up()
        now_ms = context.clock.now_ms()
        try:
            moved, has_more, taken, wait_ms = await context.queue.take(
                job_types,
                limit,
                now_ms=now_ms,
                deadline_ms=now_ms + LEASE_MS,
                now_text=format_time(now_ms),
                rates=context.limits.known,
            )
        except StoreUnavailable:
            if context.redis is not None and not context.redis.store.is_up:
                return await self._serve_table(job_types, group, limit)
            return await self._serve_fallback(job_types, group, limit)
        if wait_ms:
            self._limited_until_s = min(
                self._limited_until_s, asyncio.get_running_loop().time() + wait_ms / 1000
            )
        context.counters.set_aside += moved - len(taken)
        if not taken and context.is_spilling:
            return await self._serve_fallback(job_types, group, limit)
        if not taken:
            return 0, has_more
        admitted = await self._admitted(job_types, taken, now_ms)
        self._deliver(admitted, group, now_ms)
        return len(admitted), has_more or context.is_spilling

    # ------------------------------------------------------------ from the queue

    async def _admitted(
        self, job_types: Sequence[str], taken: Sequence[Taken], now_ms: int
    ) -> list[tuple[StoredJob, Taken]]:
        """Return the well-formed, unfinished jobs of the requested types."""
        found: list[tuple[StoredJob, Taken]] = []
        for each in taken:
            try:
                job = read_job(each.queued.decode())
            except (BadJob, UnicodeDecodeError) as error:
                await self._set_aside(each.queued, f"malformed job: {error}")
                continue
            if job.job_type in job_types:
                found.append((job, each))
            else:
                # Move it from the wrong queue to that of its own type.
                self._settler.finish_later(
                    Finish(job, each.token, member_of(job.job_id, each.queued), requeues=True)
                )
        try:
            unfit, overtaken = await self._mark([job for job, _ in found], now_ms, is_strict=False)
        except TqError as error:
            _log_mark_error(error)
            return found
        for job, each in found:
            if job.job_id in unfit:
                await self._set_aside(each.queued, unfit[job.job_id], job)
            elif job.job_id in overtaken:
                member = member_of(job.job_id, each.queued)
                self._settler.finish_later(Finish(overtaken[job.job_id], each.token, member, requeues=True))
        return [(job, each) for job, each in found if job.job_id not in unfit and job.job_id not in overtaken]

    async def _mark(
        self, jobs: Sequence[StoredJob], now_ms: int, *, is_strict: bool
    ) -> tuple[dict[bytes, str], dict[bytes, StoredJob]]:
        """Mark jobs as running, inserting missing rows.

        Returns those that must not run, with reasons, and those to requeue in a newer form.
        """
        context = self._context
        at_us = now_ms * 1000 + FROM_QUEUE
        try:
            marked = await context.rows.mark_running(
                jobs, at_us=at_us, is_strict=is_strict, alive_ms=context.intervals.alive_ms
            )
        except StoreInterrupted:
            self._interrupted_marks_us.append(at_us)
            raise
        rest = [job for job in jobs if job.job_id not in marked]
        if not rest:
            return {}, {}
        known = await context.rows.find(job.job_id for job in rest)
        unfit = {
            job_id: "duplicate: the job has ended"
            for job_id, row in known.items()
            if row.has_ended or (is_strict and row.started_us not in self._interrupted_marks_us)
        }
        missing = [job for job in rest if job.job_id not in known]
        if missing:
            _log.warning("rows_missing", f"{len(missing)} jobs had no row in PostgreSQL", count=len(missing))
            unfit |= {
                job_id: error.text for job_id, error in (await context.rows.insert_missing(missing)).items()
            }
        if is_strict:
            waiting = {job_id for job_id, row in known.items() if row.status.lower() == "queued"}
            self._locked += [known[job.job_id] for job in rest if job.job_id in waiting & unfit.keys()]
            return unfit, {}
        return unfit, self._overtaken([job for job in rest if job.job_id not in unfit], known)

    def _overtaken(self, jobs: Sequence[StoredJob], rows: dict[bytes, StoredJob]) -> dict[bytes, StoredJob]:
        """Return new queue entries for the jobs that were taken from PostgreSQL while Redis was down."""
        context, newer = self._context, {}
        for job in jobs:
            row = rows.get(job.job_id)
            if row is None:
                continue
            if RowState(row.status.lower(), row.retries, row.started_us).table_lease_ms:
                # Its holder removes this entry. If the holder dies, the entry is due when the lease expires.
                newer[job.job_id] = job._replace(
                    scheduled_us=context.now_us + context.intervals.alive_ms * 1000
                )
            elif row.retries > job.retries:
                newer[job.job_id] = row._replace(status=QUEUED, started_us=None)
        return newer

    async def _set_aside(self, queued: bytes, reason: str, job: StoredJob | None = None) -> None:
        context = self._context
        context.counters.set_aside += 1
        _log.warning("member_set_aside", f"a member of a queue was set aside: {reason[:200]}")
        try:
            if job is not None:
                member = member_of(job.job_id, queued)
            else:
                member = await self._running_member(queued)
            await context.queue.set_aside(
                RUNNING_KEY, member, reason=reason, now_text=format_time(context.clock.now_ms())
            )
        except StoreUnavailable:
            return  # the reaper will find it in the running set

    async def _running_member(self, queued: bytes) -> bytes:
        """Find the running-set member by its text, since its id may be malformed."""
        async for member, _ in self._context.queue.running():
            if member.endswith(b":" + queued):
                return bytes(member)
        return b""

    # ------------------------------------------------------------ without Redis

    async def _serve_table(
        self, job_types: tuple[str, ...], group: list[Session], limit: int
    ) -> tuple[int, bool]:
        limits = self._context.limits
        await limits.catch_up()
        now_ms = self._context.clock.now_ms()
        try:
            jobs, has_more = await self._table.take(limits.unlimited(job_types), limit, now_ms)
        except TqError as error:
            _log_mark_error(error)  # rows that were claimed all the same are requeued when the lease expires
            return 0, False
        for job in jobs:
            self._table.note(job.job_id, job.job_type, now_ms * 1000 - 1)
        await self._deliver_without_redis(jobs, group, now_ms)
        return len(jobs), has_more

    async def _serve_fallback(
        self, job_types: tuple[str, ...], group: list[Session], limit: int
    ) -> tuple[int, bool]:
        context = self._context
        jobs = context.fallback.take(context.limits.unlimited(job_types), limit, context.now_us)
        if not jobs:
            return 0, False
        now_ms = context.clock.now_ms()
        try:
            # Another broker may have requeued the row in Redis. The first to mark it wins.
            unfit, _ = await self._mark(jobs, now_ms, is_strict=True)
        except TqError as error:
            _log_mark_error(error)
            context.fallback.add(jobs, context.now_us)
            return 0, False
        fit = [job for job in jobs if job.job_id not in unfit]
        await self._deliver_without_redis(fit, group, now_ms)
        return len(fit), len(jobs) == limit

    async def _deliver_without_redis(
        self, jobs: Sequence[StoredJob], group: list[Session], now_ms: int
    ) -> None:
        context, admitted = self._context, []
        for job in jobs:
            self._token = max(self._token + 1, now_ms * 1000)
            admitted.append((job, Taken(self._token, 0, b"")))
        self._deliver(admitted, group, now_ms)
        if context.queue.store.is_up:
            # Redis is only full, or recovered during the marking, so it lacks these leases.
            held = [context.sessions.held.get(job.job_id) for job, _ in admitted]
            with suppress(StoreUnavailable):
                await restore_leases(context, [each for each in held if each is not None])

    # ------------------------------------------------------------ to workers

    def _deliver(
        self, admitted: Sequence[tuple[StoredJob, Taken]], group: list[Session], now_ms: int
    ) -> None:
        context = self._context
        turns = round_robin(
            context.sessions.present(group), len(admitted), lambda session: session.free_slots
        )
        given: dict[bytes, list[LeasedJob]] = {}
        for (job, taken), session in zip(admitted, turns, strict=False):
            held = LeasedJob(
                job,
                taken.token,
                member=_member(job, taken),
                session=session,
                now_ms=now_ms,
                deadline_ms=now_ms + LEASE_MS,
                lost=taken.lost,
            )
            context.sessions.add(held)
            given.setdefault(session.session_id, []).append(held)
            context.counters.waits.observe(max(now_ms - job.due_us // 1000, 0))
        for helds in given.values():
            session = helds[0].session
            context.sessions.deliver(session, helds)
            context.publish(
                [held.job._replace(status=RUNNING) for held in helds],
                worker_id=session.registration.worker_id,
            )
        # A worker left while its jobs were being leased.
        for job, taken in admitted[len(turns) :]:
            self._release(job, taken)
        shown = [job for job, taken in admitted if taken.queued]
        if shown and context.redis is not None:
            context.spawn(self._cache_running(context.redis, shown, now_ms * 1000))

    def _release(self, job: StoredJob, taken: Taken) -> None:
        transition = apply_outcome(job, cause=Cause.RELEASED, now_us=self._context.now_us)
        finish = finish_of(transition, taken.token, _member(job, taken))
        self._settler.end(Change(transition.job), finish, lambda _: None)

    async def _cache_running(self, redis: RedisQueue, jobs: list[StoredJob], started_us: int) -> None:
        """Update the cache for jobs that are still running after a short delay."""
        await asyncio.sleep(SHOW_AFTER_S)
        held = self._context.sessions.held
        running = [
            job._replace(status=RUNNING, started_us=started_us)
            for job in jobs
            if (one := held.get(job.job_id)) is not None and not one.settling
        ]
        if running:
            with suppress(StoreUnavailable):
                await redis.cache_running(running)


def _free_slots(group: Sequence[Session]) -> int:
    return sum(session.free_slots for session in group)


def _log_mark_error(error: TqError) -> None:
    """Log a failure to mark rows as running, unless it is an outage, which has been logged already."""
    if not isinstance(error, StoreUnavailable):
        _log.warning("marks_refused", f"jobs are not marked as running: {error.text}")


def _member(job: StoredJob, taken: Taken) -> bytes:
    """Return the running-set member, or empty bytes for a fallback job."""
    return member_of(job.job_id, taken.queued) if taken.queued else b""
