"""New jobs: into PostgreSQL, then onto the queue, then answered.

With Redis away they wait in memory; with PostgreSQL away they are refused, because nothing else keeps them for good.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from tq.broker.backend import Answer, Peer
from tq.broker.stackduck.backend.context import Parts
from tq.broker.stackduck.model.stored import StoredJob
from tq.broker.stackduck.model.tasks import check_payload, is_rounded, job_of_task, ms_of, state_of
from tq.broker.stackduck.stores.availability import StoreAway, StoreCut, outward
from tq.broker.stackduck.stores.batching import PAGE, Lane, portion, weight_of, weight_of_all
from tq.broker.stackduck.stores.redis_connection import OnSent
from tq.errors import TqError
from tq.messages import Existing, Reply, Submit, Submitted
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

DOUBTFUL_MAX = 20_000
"""Jobs whose insert was cut off, to be looked for when PostgreSQL is back. Beyond that the sweep finds them, later."""


class _Push(NamedTuple):
    """told: called once these are on their way to Redis, or in memory: what becomes of that changes no answer."""

    jobs: Sequence[StoredJob]
    told: Callable[[], None]

    def weight(self) -> int:
        return weight_of_all(self.jobs)


class Intake:
    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._pushes: Lane[_Push, None] = Lane(self._push_batch, parts.on_fatal, weigh=_Push.weight)
        self.under_way = 0
        """Tasks that were asked for and are not answered yet."""
        self._doubtful: dict[bytes, StoredJob] = {}

    def submit(self, peer: Peer, request: Submit, answer: Answer) -> None:
        now_us = self._parts.now_us
        try:
            jobs = [job_of_task(spec, now_us) for spec in request.tasks]
            for job in jobs:
                check_payload(job)
        except TqError as error:
            answer(error)
            return
        self._count_rounded(sum(map(is_rounded, request.tasks)))
        # One after the other in the order they came: rows are listed by the time of their making.
        jobs = [_at(job, now_us + n) for n, job in enumerate(jobs)]
        self.under_way += len(jobs)

        def finished(reply: Reply | TqError) -> None:
            self.under_way -= len(jobs)
            answer(reply)

        def inserted(new: set[bytes] | TqError) -> None:
            if isinstance(new, TqError):
                if isinstance(new, StoreCut):
                    self._doubt(jobs)
                finished(outward(new))
            else:
                self._queue(jobs, new, finished_with=finished)

        self._parts.rows.inserts.add(jobs, inserted)

    def put(self, jobs: Sequence[StoredJob]) -> None:
        """Onto their queues, or into memory: jobs that have a row already."""
        self._pushes.add(_Push(jobs, _nobody), _nobody)

    async def settle_doubts(self) -> None:
        """PostgreSQL is back: queue what it has of the jobs whose inserts were cut off. Raises StoreAway."""
        while doubtful := portion(list(self._doubtful.values()), weight_of):
            rows = await self._parts.rows.find(job.job_id for job in doubtful)
            # Some may have come again meanwhile: they are queued already, or in doubt once more.
            same = [job.job_id for job in doubtful if self._doubtful.get(job.job_id) is job]
            for job_id in same:
                del self._doubtful[job_id]
            found = [rows[job_id] for job_id in same if job_id in rows]
            # By way of memory: from there a job gets into Redis only if Redis does not know it.
            self._parts.backlog.add(
                [row for row in found if row.status.lower() == "queued"], self._parts.now_us
            )
            if self._parts.redis.store.is_up:
                await self.put_back()
            self._parts.wake.set()

    async def stop(self) -> None:
        """Jobs on their way into PostgreSQL get onto their queues, too, and are answered."""
        await self._parts.rows.inserts.stop()
        await self._pushes.stop()

    async def put_back(self) -> None:
        """Redis is back: give it what waited in memory, but for what it has already. Raises StoreAway."""
        parts = self._parts
        while jobs := parts.backlog.drain():
            try:
                await parts.redis.push(jobs, now_us=parts.now_us, only_unknown=True)
            except StoreAway:
                parts.backlog.add(jobs, parts.now_us)
                raise

    # ------------------------------------------------------------ inside

    def _count_rounded(self, rounded: int) -> None:
        """Said once in the log, counted for the metrics; a task shows what it got."""
        if rounded and not self._parts.tally.rounded:
            _log.warning(
                "rounded", "priorities are kept as their tier, and jitter is left out: StackDuck has neither"
            )
        self._parts.tally.rounded += rounded

    def _doubt(self, jobs: Sequence[StoredJob]) -> None:
        """Their rows may be there; nothing has queued them."""
        room = max(DOUBTFUL_MAX - len(self._doubtful), 0)
        self._doubtful |= {job.job_id: job for job in jobs[:room]}

    def _queue(self, jobs: Sequence[StoredJob], new: set[bytes], *, finished_with: Answer) -> None:
        added = {job.job_id: job for job in jobs if job.job_id in new}
        for job in added.values():
            # Perhaps asked for again, and this time it is known that it is new.
            self._doubtful.pop(job.job_id, None)
            self._parts.tally.count("submitted", job.job_type)

        def told() -> None:
            self._parts.announce(added.values())
            if len(added) == len(jobs):
                finished_with(_submitted(jobs))
            else:
                self._parts.spawn(self._answer_existing(jobs, added, finished_with))

        if added:
            self._pushes.add(_Push(list(added.values()), told), _nobody)
        else:
            told()

    async def _push_batch(self, pushes: Sequence[_Push]) -> list[None | TqError]:
        parts = self._parts
        jobs = [job for push in pushes for job in push.jobs]
        untold = [push.told for push in pushes]

        def tell() -> None:
            while untold:
                untold.pop(0)()

        for start in range(0, len(jobs), PAGE):
            is_last = start + PAGE >= len(jobs)
            await self._push_page(jobs[start : start + PAGE], tell if is_last else None)
        tell()
        parts.wake.set()
        return [None] * len(pushes)

    async def _push_page(self, jobs: Sequence[StoredJob], on_sent: OnSent) -> None:
        parts = self._parts
        now_us = parts.now_us
        try:
            await parts.redis.push(jobs, now_us=now_us, on_sent=on_sent)
        except StoreAway:
            parts.backlog.add(jobs, now_us)

    async def _answer_existing(
        self, jobs: Sequence[StoredJob], added: dict[bytes, StoredJob], answer: Answer
    ) -> None:
        """Some were there already: say which, and what they are now."""
        try:
            known = await self._parts.rows.find(job.job_id for job in jobs if job.job_id not in added)
        except TqError as error:
            answer(error)
            return
        now_us = self._parts.now_us
        merged = [known.get(job.job_id, job) for job in jobs]
        existing = tuple(
            Existing(position, job.job_id, ms_of(known[job.job_id].created_us))
            for position, job in enumerate(jobs)
            if job.job_id in known
        )
        states = bytes(state_of(job, now_us) for job in merged)
        answer(Submitted((jobs[0].created_us or 0) // 1000, states, existing))


def _nobody(*_: object) -> None:
    """Nobody waits for this."""


def _at(job: StoredJob, us: int) -> StoredJob:
    return job._replace(created_us=us, updated_us=us)


def _submitted(jobs: Sequence[StoredJob]) -> Submitted:
    created_us = jobs[0].created_us or 0
    return Submitted(created_us // 1000, bytes(state_of(job, created_us + len(jobs)) for job in jobs))
