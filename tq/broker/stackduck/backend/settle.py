"""Ends of runs: PostgreSQL is written first, then Redis, then it is answered.

Rules of the file:
- The lease is what makes a settle this worker's. It is checked in Redis first when another broker may have taken it:
  its deadline is near, or this broker was silent for so long that the others may believe it dead.
- With PostgreSQL away what it is to be told is kept in Redis, in the same step that ends the lease, and counts as settled.
  With Redis away PostgreSQL has it, and Redis is told later. With both away it did not happen.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

from tq.broker.stackduck.backend.context import Parts, moment
from tq.broker.stackduck.backend.sessions import Held
from tq.broker.stackduck.backend.transitions import Ending, conclude
from tq.broker.stackduck.model.stored import BadJob, read_job
from tq.broker.stackduck.stores.availability import RETRY_MS, Refused, StoreAway, StoreCut
from tq.broker.stackduck.stores.batching import Lane, portion, weight
from tq.broker.stackduck.stores.pending_writes import Debt
from tq.broker.stackduck.stores.postgres import Change
from tq.broker.stackduck.stores.redis_queue import Finish, id_of
from tq.errors import BadRequest, TqError
from tq.ids import to_text
from tq.messages import SettleItem
from tq.task import CANCELLED, COMPLETED, DEAD_LETTER, STATUS_OF_STATE, Cause
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

Done: TypeAlias = Callable[[bool | TqError], None]
"""True: it is done. False: the lease is somebody else's. An error: it is not done."""

REMEMBERED_MAX = 20_000
"""Settles that are known to be done, for workers that ask again after an answer they did not get."""
LATE_MAX = 200_000
"""Ends of runs that Redis is still to be told. Beyond that the sweep finds out from PostgreSQL."""


class Settling:
    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._finishes: Lane[Finish, bool] = Lane(self._finish_batch, parts.on_fatal, weigh=_weight_of_finish)
        self._late: list[Finish] = []
        self._settled: OrderedDict[tuple[bytes, int], int] = OrderedDict()
        """(job id, token) -> cause"""
        self.shown_ms = parts.clock.monotonic_ms()
        """When the other brokers last saw that this one lives; kept up by the watch."""

    @property
    def late_count(self) -> int:
        return len(self._late)

    def was_settled(self, job_id: bytes, token: int) -> bool:
        return (job_id, token) in self._settled

    def was_told(self, item: SettleItem) -> bool:
        """Whether it ended just so. If it was cancelled, or out of time, before it was done, that it was done does not count."""
        return self._settled.get((item.task_id, item.token)) == item.cause

    def needs_check(self, held: Held) -> bool:
        """Whether somebody else may have the job by now."""
        clock, pace = self._parts.clock, self._parts.pace
        return bool(held.member) and (
            held.deadline_ms - clock.now_ms() < pace.alive_ms
            or clock.monotonic_ms() - self.shown_ms > pace.sure_ms
        )

    def settle(self, held: Held, item: SettleItem, done: Done) -> None:
        """End this run. To be called once for each, with its lease known to be held."""
        held.settling = True
        now_us = self._parts.now_us
        ending = conclude(
            held.job._replace(started_us=held.started_ms * 1000),
            cause=item.cause,
            now_us=now_us,
            error=item.error,
            delay_ms=item.delay_ms,
            lost=held.lost,
        )

        def finished(result: bool | TqError) -> None:
            if held.over is not None:
                held.over.set()
            if isinstance(result, TqError):
                held.settling = False
                if self._parts.sessions.get(held.session.session_id) is not held.session:
                    # Its worker has left meanwhile, and nobody else ends it: it is left to the sweep.
                    self._parts.sessions.drop(held)
            else:
                self._parts.sessions.drop(held)
                self._parts.wake.set()
            if result is True:
                self._remember(held, item.cause)
                self._count(held, ending, item)
            done(result)

        self.end(Change(ending.job, result=item.result), finish_of(ending, held.token, held.member), finished)

    async def over(self, held: Held) -> None:
        """Return when it is known what became of this run, which is being settled."""
        if held.over is None or held.over.is_set():
            held.over = asyncio.Event()
        await held.over.wait()

    def end(self, change: Change, finish: Finish, done: Done) -> None:
        """Write an end down, in both stores. Those who wait for the job are told."""

        def changed(result: bool | TqError) -> None:
            if isinstance(result, StoreAway):
                self._finishes.add(finish._replace(is_owed=True, result=change.result), partial(owed, result))
            elif isinstance(result, TqError):
                done(result)
            else:
                finish_off(result)

        def owed(before: StoreAway, result: bool | TqError) -> None:
            if isinstance(result, TqError):
                # Neither has it; but PostgreSQL may have done it before it went.
                done(before if isinstance(before, StoreCut) else result)
            else:
                finished(result, result)

        def finish_off(is_first: bool) -> None:
            # Ended before, by somebody else: Redis is only to forget that it runs.
            told = finish if is_first else finish._replace(requeues=False, letter="")
            self._finishes.add(told, lambda result: finished(is_first, result))

        def finished(is_first: bool, result: bool | TqError) -> None:
            if is_first:
                self._tell(change)
            done(is_first if isinstance(result, bool) else result)

        self._parts.rows.changes.add(change, changed)

    def finish_later(self, finish: Finish) -> None:
        """Redis alone is to be told, now or when it is back."""
        self._finishes.add(finish, lambda _: None)

    async def catch_up(self) -> None:
        """Redis is back: tell it what it missed. Raises StoreAway."""
        while self._late:
            batch = portion(self._late, _weight_of_finish)
            await self._finish(batch)
            del self._late[: len(batch)]

    async def write_down(self, owed: Sequence[Debt]) -> None:
        """Tell PostgreSQL of these ends, which it missed. Raises StoreAway; Refused when it does not take some of them for now: only
        what it can never take is given up."""
        changes = []
        for debt in owed:
            try:
                changes.append(Change(read_job(debt.text.decode()), result=debt.result))
            except (BadJob, UnicodeDecodeError):
                task_id = to_text(id_of(debt.key))
                _log.error("owed_unreadable", "what PostgreSQL was owed is no job", task_id=task_id)
        if not owed:
            return
        later: dict[bytes, str] = {}
        for job_id, refusal in (await self._parts.rows.write_down(changes)).items():
            if isinstance(refusal, BadRequest):
                _log.error(
                    "owed_refused", f"an end is not written down: {refusal.text}", task_id=to_text(job_id)
                )
            else:
                later[job_id] = refusal.text
        told = [debt for debt in owed if id_of(debt.key) not in later]
        if told:
            await self._parts.redis.owed.repay(told)
            _log.info("postgres_told", f"{len(told)} ends were written down late", count=len(told))
        if later:
            text = next(iter(later.values()))
            raise Refused(f"ends wait to be written down: {text}", retry_after_ms=RETRY_MS)

    async def stop(self) -> None:
        await self._finishes.stop()

    # ------------------------------------------------------------ batches

    async def _finish_batch(self, items: Sequence[Finish]) -> list[bool | TqError]:
        parts = self._parts
        try:
            done = await self._finish(items)
            if any(item.requeues for item in items):
                parts.wake.set()
            return list(done)
        except StoreAway as error:
            # What Redis never knew waits where it came from: in memory, from where it runs when it is due.
            back = [item.job for item in items if item.is_new and item.requeues and not item.is_owed]
            parts.backlog.add(back, parts.now_us)
            late = [item for item in items if not (item.is_owed or item.is_new and item.requeues)]
            self._late += late[: max(LATE_MAX - len(self._late), 0)]
            return [error if item.is_owed else True for item in items]

    async def _finish(self, items: Sequence[Finish]) -> list[bool]:
        now_us = self._parts.now_us
        return await self._parts.redis.finish(items, now_us=now_us, now_text=moment(now_us // 1000))

    # ------------------------------------------------------------ afterwards

    def _tell(self, change: Change) -> None:
        parts, job = self._parts, change.job
        parts.announce((job,))
        if job.has_ended:
            parts.tell_ended(job, change.result if job.status == "completed" else None)

    def _remember(self, held: Held, cause: int) -> None:
        self._settled[held.job.job_id, held.token] = cause
        if len(self._settled) > REMEMBERED_MAX:
            self._settled.popitem(last=False)

    def _count(self, held: Held, ending: Ending, item: SettleItem) -> None:
        tally, job = self._parts.tally, ending.job
        tally.run(job.job_type, self._parts.clock.now_ms() - held.started_ms)
        state = _STATE_OF_CAUSE.get(item.cause)
        if ending.letter:
            state = DEAD_LETTER
        if state is not None:
            tally.count(STATUS_OF_STATE[state], job.job_type)
        elif item.cause in (Cause.ERROR, Cause.TIMEOUT):
            tally.count("failed", job.job_type)


def finish_of(ending: Ending, token: int, member: bytes) -> Finish:
    """What Redis is to be told of a run. Without a member it has no lease of it either."""
    return Finish(
        *(ending.job, token if member else 0, member, ending.requeues, ending.letter, ending.lost),
        is_new=not member,
    )


def _weight_of_finish(finish: Finish) -> int:
    return weight(len(finish.job.payload) + len(finish.result))


_STATE_OF_CAUSE: dict[int, int] = {Cause.DONE: COMPLETED, Cause.CANCELLED: CANCELLED}
