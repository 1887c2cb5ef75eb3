"""Settles attempts: write PostgreSQL, then Redis, then reply.

- The lease is first checked in Redis if another broker may have taken it: its deadline is near, or this
  broker has missed heartbeats.
- If PostgreSQL is down, the outcome is stored in Redis atomically with ending the lease, and counts as
  settled. If Redis is down, it is updated later. If both are down, the settle fails.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

from tq.broker.stackduck.backend.context import BackendContext, format_time
from tq.broker.stackduck.backend.sessions import LeasedJob
from tq.broker.stackduck.backend.table_fallback import TableFallback
from tq.broker.stackduck.backend.transitions import Transition, apply_outcome, delay_of
from tq.broker.stackduck.model.stored import BadJob, read_job
from tq.broker.stackduck.stores.availability import RETRY_MS, StoreInterrupted, StoreRefused, StoreUnavailable
from tq.broker.stackduck.stores.batching import Batcher, first_batch, weight
from tq.broker.stackduck.stores.pending_writes import PendingWrite
from tq.broker.stackduck.stores.postgres import Change
from tq.broker.stackduck.stores.redis_queue import Finish, id_of
from tq.errors import BadRequest, TqError
from tq.messages import SettleItem
from tq.model.ids import to_text
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, STATUS_OF_STATE, Cause
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

Done: TypeAlias = Callable[[bool | TqError], None]
"""Receives True if settled, False if the lease was lost, or an error."""

REMEMBERED_MAX = 20_000
"""How many completed settles are remembered, for workers that resend after a lost reply."""
LATE_MAX = 200_000
"""The most Redis updates that are buffered during an outage.

The reaper recovers any more from PostgreSQL.
"""


class Settler:
    def __init__(self, context: BackendContext, table: TableFallback) -> None:
        self._context = context
        self._table = table
        self._finishes: Batcher[Finish, bool] = Batcher(
            self._finish_batch, context.on_fatal, weigh=_weight_of_finish
        )
        self._late: list[Finish] = []
        self._settled: OrderedDict[tuple[bytes, int], int] = OrderedDict()
        """The cause of each recent settle, by job id and token."""
        self.last_heartbeat_ms = context.clock.monotonic_ms()
        """Time of this broker's last heartbeat, maintained by the monitor."""

    @property
    def late_count(self) -> int:
        return len(self._late)

    def was_settled(self, job_id: bytes, token: int) -> bool:
        return (job_id, token) in self._settled

    def was_settled_as(self, item: SettleItem) -> bool:
        """Whether the attempt was already settled with this cause, rather than cancelled or timed out."""
        return self._settled.get((item.task_id, item.token)) == item.cause

    def needs_check(self, held: LeasedJob) -> bool:
        """Whether another broker may have taken the lease."""
        clock, intervals = self._context.clock, self._context.intervals
        return (
            held.deadline_ms - clock.now_ms() < intervals.alive_ms
            or clock.monotonic_ms() - self.last_heartbeat_ms > intervals.safe_ms
        )

    def settle(self, held: LeasedJob, item: SettleItem, done: Done) -> None:
        """Settle an attempt whose lease is known to be held. Call it once per attempt."""
        held.settling = True
        now_us = self._context.now_us
        transition = apply_outcome(
            held.job._replace(started_us=held.started_ms * 1000),
            cause=item.cause,
            now_us=now_us,
            error=item.error,
            delay_ms=delay_of(held.job, item),
            lost=held.lost,
        )

        def finished(result: bool | TqError) -> None:
            if held.over is not None:
                held.over.set()
            if isinstance(result, TqError):
                held.settling = False
                if self._context.sessions.get(held.session.session_id) is not held.session:
                    # Its worker has left and cannot resend, so leave the job to the reaper.
                    self._context.sessions.drop(held)
            else:
                self._context.sessions.drop(held)
                self._context.wake.set()
            if result is True:
                self._remember(held, item.cause)
                self._count(held, transition, item)
            done(result)

        self.end(
            Change(transition.job, result=item.result),
            finish_of(transition, held.token, held.member),
            finished,
        )

    async def over(self, held: LeasedJob) -> None:
        """Wait for the settle in flight for this attempt."""
        if held.over is None or held.over.is_set():
            held.over = asyncio.Event()
        await held.over.wait()

    def end(self, change: Change, finish: Finish, done: Done) -> None:
        """Write an outcome to both stores and notify the job's waiters."""

        def changed(result: bool | TqError) -> None:
            if isinstance(result, StoreUnavailable) and self._context.redis is not None:
                self._finishes.add(
                    finish._replace(is_pending_write=True, result=change.result),
                    partial(pending_writes, result),
                )
            elif isinstance(result, TqError):
                done(result)
            else:
                finish_off(result)

        def pending_writes(before: StoreUnavailable, result: bool | TqError) -> None:
            if isinstance(result, TqError):
                # Both failed, but PostgreSQL may have committed before the connection was lost.
                done(before if isinstance(before, StoreInterrupted) else result)
            else:
                finished(result, result)

        def finish_off(is_first: bool) -> None:
            # If the job had already finished, only remove it from the running set.
            written = finish if is_first else finish._replace(requeues=False, letter="")
            self._finishes.add(written, lambda result: finished(is_first, result))

        def finished(is_first: bool, result: bool | TqError) -> None:
            if is_first:
                self._notify(change)
            done(is_first if isinstance(result, bool) else result)

        self._context.rows.changes.add(change, changed)

    def finish_later(self, finish: Finish) -> None:
        """Update only Redis, now or when it recovers."""
        self._finishes.add(finish, lambda _: None)

    async def catch_up(self) -> None:
        """Replay the updates that Redis missed. Raises StoreUnavailable."""
        while self._late:
            batch = first_batch(self._late, _weight_of_finish)
            await self._finish(batch)
            del self._late[: len(batch)]

    async def apply_pending(self, pending_writes: Sequence[PendingWrite]) -> None:
        """Apply pending writes to PostgreSQL, dropping only those that it rejects as invalid.

        Raises StoreUnavailable, or StoreRefused if some must be retried.
        """
        changes = []
        for write in pending_writes:
            try:
                changes.append(Change(read_job(write.text.decode()), result=write.result))
            except BadJob, UnicodeDecodeError:
                task_id = to_text(id_of(write.key))
                _log.error("owed_unreadable", "a pending write is malformed", task_id=task_id)
        redis = self._context.redis
        if not pending_writes or redis is None:
            return
        later: dict[bytes, str] = {}
        for job_id, refusal in (await self._context.rows.apply_pending(changes)).items():
            if isinstance(refusal, BadRequest):
                _log.error(
                    "owed_refused", f"a pending write was dropped: {refusal.text}", task_id=to_text(job_id)
                )
            else:
                later[job_id] = refusal.text
        written = [write for write in pending_writes if id_of(write.key) not in later]
        if written:
            await redis.pending_writes.remove(written)
            _log.info(
                "postgres_told", f"{len(written)} pending writes reached PostgreSQL", count=len(written)
            )
        if later:
            text = next(iter(later.values()))
            raise StoreRefused(f"pending writes must be retried: {text}", retry_after_ms=RETRY_MS)

    async def stop(self) -> None:
        await self._finishes.stop()

    # ------------------------------------------------------------ batches

    async def _finish_batch(self, items: Sequence[Finish]) -> list[bool | TqError]:
        context = self._context
        try:
            done = await self._finish(items)
            if any(item.requeues for item in items):
                context.wake.set()
            return list(done)
        except StoreUnavailable as error:
            # A requeued job that Redis never had returns to the fallback queue.
            back = [item.job for item in items if item.is_new and item.requeues and not item.is_pending_write]
            context.fallback.add(back, context.now_us)
            late = [item for item in items if not (item.is_pending_write or item.is_new and item.requeues)]
            self._late += late[: max(LATE_MAX - len(self._late), 0)]
            if context.redis is not None and not context.redis.store.is_up:
                # A job that is requeued now may run from the table before Redis learns of it.
                for item in items:
                    if item.requeues and not item.is_pending_write:
                        self._table.note(item.job.job_id, item.job.job_type)
                        context.wake.set()
            return [error if item.is_pending_write else True for item in items]

    async def _finish(self, items: Sequence[Finish]) -> list[bool]:
        now_us = self._context.now_us
        return await self._context.queue.finish(items, now_us=now_us, now_text=format_time(now_us // 1000))

    # ------------------------------------------------------------ afterwards

    def _notify(self, change: Change) -> None:
        context, job = self._context, change.job
        context.publish((job,))
        if job.has_ended:
            context.notify_finished(job, change.result if job.status == "completed" else None)

    def _remember(self, held: LeasedJob, cause: int) -> None:
        self._settled[held.job.job_id, held.token] = cause
        if len(self._settled) > REMEMBERED_MAX:
            self._settled.popitem(last=False)

    def _count(self, held: LeasedJob, transition: Transition, item: SettleItem) -> None:
        counters, job = self._context.counters, transition.job
        counters.run(job.job_type, self._context.clock.now_ms() - held.started_ms)
        state = _STATE_OF_CAUSE.get(item.cause)
        if transition.letter:
            state = DEAD_LETTER
        if state is not None:
            counters.count(STATUS_OF_STATE[state], job.job_type)
        elif item.cause in (Cause.ERROR, Cause.TIMEOUT):
            counters.count("failed", job.job_type)


def finish_of(transition: Transition, token: int, member: bytes) -> Finish:
    """Build the Redis update for an attempt. Without a member, Redis has no lease to check."""
    return Finish(
        transition.job,
        token if member else 0,
        member,
        transition.requeues,
        transition.letter,
        transition.lost,
        is_new=not member,
    )


def _weight_of_finish(finish: Finish) -> int:
    return weight(len(finish.job.payload) + len(finish.result))


_STATE_OF_CAUSE: dict[int, int] = {Cause.DONE: COMPLETED, Cause.CANCELLED: CANCELLED}
