"""Settles, cancels and retries jobs by id, whichever broker holds them.

A StackDuck client may finish a job on another broker, after a restart, or after a StackDuck server dispatched
it. PostgreSQL decides, and Redis follows.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from tq.broker.awaiting import awaited
from tq.broker.stackduck.backend.context import BackendContext
from tq.broker.stackduck.backend.sessions import LeasedJob
from tq.broker.stackduck.backend.settle import Done, Settler
from tq.broker.stackduck.backend.submit import Submitter
from tq.broker.stackduck.backend.transitions import apply_outcome, revived
from tq.broker.stackduck.model.stored import BadJob, StoredJob, read_job
from tq.broker.stackduck.model.tasks import state_of
from tq.broker.stackduck.stores.availability import StoreUnavailable
from tq.broker.stackduck.stores.pending_writes import PendingWrite
from tq.broker.stackduck.stores.postgres import Change
from tq.broker.stackduck.stores.redis_queue import Finish
from tq.errors import InvalidStatus, TaskNotFound, TqError
from tq.messages import SettleItem, TaskRef
from tq.model.ids import to_text
from tq.model.task import CANCELLED, DEAD_LETTER, IN_PROGRESS, PENDING, STATUS_OF_STATE, Cause


class QueueLocation(NamedTuple):
    """A job's location: its running-set member and lease token, if any, or its queue."""

    member: bytes
    token: int
    is_queued: bool


class TaskControl:
    def __init__(self, context: BackendContext, settler: Settler, submitter: Submitter) -> None:
        self._context = context
        self._settler = settler
        self._submitter = submitter

    async def find(self, job_id: bytes) -> StoredJob | None:
        """Read a job from PostgreSQL after applying its pending write, or from Redis during an outage."""
        redis = self._context.redis
        if redis is None:
            return (await self._context.rows.find([job_id])).get(job_id)
        pending_writes: Sequence[PendingWrite] = ()
        with suppress(StoreUnavailable):
            pending_writes = await redis.pending_writes.of(job_id)
        try:
            await self._settler.apply_pending(pending_writes)
            return (await self._context.rows.find([job_id])).get(job_id)
        except StoreUnavailable:
            # A pending write is newer than the cache.
            text = pending_writes[0].text if pending_writes else await redis.cached(job_id)
            if text is None:
                raise
            try:
                return read_job(text.decode())
            except BadJob, UnicodeDecodeError:
                return None

    async def known(self, job_id: bytes) -> StoredJob:
        """Like `find`, but raises TaskNotFound."""
        job = await self.find(job_id)
        if job is None:
            raise TaskNotFound(f"no task {to_text(job_id)}; StackDuck's table has no such row")
        return job

    # ------------------------------------------------------------ settling

    def settle(self, item: SettleItem, done: Done) -> None:
        """Settle a job that this broker has not leased. `done` gets True if that changed it."""
        self._context.spawn(self._settle(item, done))

    async def _settle(self, item: SettleItem, done: Done) -> None:
        try:
            job = await self.find(item.task_id)
            if job is None or job.has_ended:
                done(False)
                return
            location = await self._locate(job)
            # A job awaiting a retry has had its failure recorded, but can still be completed.
            is_allowed = item.cause == Cause.DONE or not self._waits(job, location)
            done(await self._end(job, location, item) if is_allowed else False)
        except TqError as error:
            done(error)

    def _waits(self, job: StoredJob, location: QueueLocation) -> bool:
        """Whether the job is queued. StackDuck does not mark dispatched rows, so this can need Redis."""
        store = self._context.queue.store
        if store.is_up or location.member or location.is_queued:
            return location.is_queued
        state = state_of(job, self._context.now_us)
        if state == PENDING:
            raise store.unavailable_error()
        return state != IN_PROGRESS

    async def _end(self, job: StoredJob, location: QueueLocation, item: SettleItem) -> bool:
        """End a job. Raises TqError."""
        transition = apply_outcome(
            job, cause=item.cause, now_us=self._context.now_us, error=item.error, delay_ms=item.delay_ms
        )
        finish = Finish(
            transition.job,
            location.token,
            location.member,
            transition.requeues,
            transition.letter,
            transition.lost,
        )
        change = Change(transition.job, result=item.result)
        if location.is_queued and self._context.redis is not None:
            # A leftover queue entry is harmless: dispatch sees that the row is finished.
            with suppress(StoreUnavailable):
                await self._context.redis.withdraw(job.job_type, job.job_id)
        return await awaited(partial(self._settler.end, change, finish))

    async def _locate(self, job: StoredJob) -> QueueLocation:
        queue = self._context.queue
        if not queue.store.is_up:
            return QueueLocation(b"", 0, False)
        lease = (await queue.lease_of([job.job_id]))[0]
        member = await queue.running_member_of(job.job_id)
        is_queued = not member and await queue.is_queued(job.job_type, job.job_id)
        return QueueLocation(member, lease.token if lease else 0, is_queued)

    # ------------------------------------------------------------ by operators

    async def cancel(self, job_id: bytes, force: bool) -> TaskRef:
        """Cancel a job. Raises TaskNotFound, InvalidStatus or StoreUnavailable."""
        while True:
            job = await self.known(job_id)
            if job.has_ended:
                state = state_of(job, self._context.now_us)
                raise InvalidStatus(f"the task has ended as {STATUS_OF_STATE[state]}")
            location = await self._locate(job)
            held = self._context.sessions.held.get(job_id)
            if held is None or not held.settling:
                break
            await self._settler.over(held)
        if (held is not None or location.member) and not force:
            raise InvalidStatus("the task is running; cancel it with force")
        item = SettleItem(job_id, 0, Cause.CANCELLED)
        if held is not None:
            done = await awaited(partial(self._cancel_held, held, item))
        else:
            done = await self._end(job, location, item)
        if not done:
            raise InvalidStatus("the task ended meanwhile")
        return TaskRef(job_id, CANCELLED)

    def _cancel_held(self, held: LeasedJob, item: SettleItem, done: Done) -> None:
        self._settler.settle(held, item, done)
        self._context.sessions.abort(held, "cancelled")

    async def retry(self, job_id: bytes, max_retries: int) -> TaskRef:
        """Requeue a finished job. Raises TaskNotFound, InvalidStatus or StoreUnavailable."""
        job = await self.known(job_id)
        state = state_of(job, self._context.now_us)
        if state not in (DEAD_LETTER, CANCELLED):
            raise InvalidStatus(
                f"the task is {STATUS_OF_STATE[state]}; only dead letters and cancelled ones are retried"
            )
        again = revived(job, now_us=self._context.now_us, max_retries=max_retries)
        if not await self._context.rows.changes.ask(Change(again, revives=True)):
            raise InvalidStatus("the task was retried concurrently")
        self._submitter.put([again])
        self._context.publish([again])
        return TaskRef(job_id, PENDING)
