"""What nobody else looks after: dead workers' jobs, members that cannot be jobs, scores.

Rules of the file:
- One broker of a deployment sweeps at a time; what a broker has lost sight of itself only it can know.
- Nobody is judged dead before Redis has been there for longer than a broker may be silent: they all were silent with it.
- The record decides. A job in the running set whose row has ended is only taken out; one whose row says that it was
  retried is put back as the row says; of any other, its worker was lost.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType

from tq.broker.stackduck.backend.context import Parts, moment
from tq.broker.stackduck.backend.recovery.orphans import Orphans
from tq.broker.stackduck.backend.settle import Settling
from tq.broker.stackduck.backend.submit import Intake
from tq.broker.stackduck.backend.transitions import conclude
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
from tq.broker.stackduck.stores.availability import Refused
from tq.broker.stackduck.stores.batching import portions, weight_of
from tq.broker.stackduck.stores.postgres import Change
from tq.broker.stackduck.stores.redis_queue import Finish, Lease, id_of
from tq.task import Cause
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

WINDOW_S = 10
"""Scores are looked at so far behind the clock, for servers whose clocks are behind."""
REST = 20
"""A queue is looked through again once a sweep, but not before so many times as long as that took."""
_NONE: Mapping[bytes, Lease] = MappingProxyType({})


class Sweeping:
    def __init__(self, parts: Parts, settling: Settling, intake: Intake) -> None:
        self._parts = parts
        self._settling = settling
        self._orphans = Orphans(parts, intake)
        self._orphans_ms = 0
        self._scanned: dict[str, int] = {}
        self._again_ms: dict[str, int] = {}
        self.job_types: list[str] = []
        """Every type that has a queue, as of the last look."""
        self._misused: dict[str, str] = {}
        """Types whose queue is none, and what its key holds."""

    async def sweep(self) -> None:
        """Once around. Raises StoreAway."""
        parts = self._parts
        redis, pace = parts.redis, parts.pace
        await self._look_at_queues()
        is_sweeper = await redis.be_sweeper(2 * pace.sweep_ms)
        if is_sweeper:
            await self.return_overdue()
        if redis.store.up_for_ms > self._parts.pace.grace_ms:
            await self.return_left(others=is_sweeper)
        if not is_sweeper:
            return
        now_ms = parts.clock.now_ms()
        if (
            min(redis.store.up_for_ms, parts.rows.store.up_for_ms) > pace.orphan_ms
            and now_ms > self._orphans_ms
        ):
            await self._orphans.look(but=list(self._misused))
            self._orphans_ms = now_ms + (0 if self._orphans.is_urgent else pace.orphans_every_ms)

    async def _look_at_queues(self) -> None:
        self.job_types, misused = await self._parts.redis.queues()
        for job_type in misused.keys() - self._misused.keys():
            _log.error(
                "queue_misused",
                f"{QUEUE_PREFIX}{job_type} holds a {misused[job_type]} and no queue: jobs of this type wait in PostgreSQL"
                " until the key is renamed or deleted",
            )
        self._misused = misused

    # ------------------------------------------------------------ dead workers

    async def return_overdue(self) -> None:
        """Those whose half hour is over, whoever had them; a StackDuck server's too."""
        parts = self._parts
        now_ms = parts.clock.now_ms()
        found = []
        for member in await parts.redis.overdue(now_ms // 1000):
            job = await self._read(member)
            if job is not None and job.job_id not in parts.sessions.held:
                found.append((job, member))
        await self._return(found, Cause.TIMEOUT, "its time was over, and nobody had ended it")

    async def return_left(self, *, others: bool) -> None:
        """Those of this broker that it knows nothing of: an answer of Redis that was lost. others: and those of brokers that
        are gone."""
        parts = self._parts
        left: dict[bytes, Lease] = {}
        owners: dict[str, list[Lease]] = {}
        async for lease in parts.redis.leases():
            if others or lease.broker == parts.redis.broker:
                owners.setdefault(lease.broker, []).append(lease)
        alive = await parts.redis.alive(list(owners)) if owners else set[str]()
        now_ms = parts.clock.now_ms()
        for broker, leases in owners.items():
            if broker == parts.redis.broker:
                fresh_ms = (now_ms - self._parts.pace.grace_ms) * 1000
                mine = [
                    one for one in leases if one.job_id not in parts.sessions.held and one.token < fresh_ms
                ]
                left.update((lease.job_id, lease) for lease in mine)
            elif broker not in alive:
                left.update((lease.job_id, lease) for lease in leases)
        if not left:
            return
        found = []
        async for member, _ in parts.redis.running():
            if id_of(member[:36]) in left and (job := await self._read(member)) is not None:
                found.append((job, member))
        # The others a StackDuck server has ended.
        rest = left.keys() - {job.job_id for job, _ in found}
        await parts.redis.let_go([(job_id, left[job_id].token, b"") for job_id in rest])
        # That costs them nothing: a worker that lives takes its jobs along to another broker, and a consumer, which cannot, may not even
        # have seen them yet.
        await self._return(found, Cause.RELEASED, "its broker was lost", judged=left)

    async def _return(
        self,
        found: Sequence[tuple[StoredJob, bytes]],
        cause: int,
        error: str,
        *,
        judged: Mapping[bytes, Lease] = _NONE,
    ) -> None:
        """judged: leases for whose sake these are returned. Whoever has taken one over since keeps the job."""
        parts, count = self._parts, 0
        for page in portions(found, lambda one: weight_of(one[0])):
            ids = [job.job_id for job, _ in page]
            rows = await parts.rows.find(ids)
            leases = await parts.redis.lease_of(ids)
            for (job, member), lease in zip(page, leases, strict=True):
                if judged.get(job.job_id, lease) != lease or job.job_id in parts.sessions.held:
                    continue  # its worker came meanwhile
                count += 1
                self._return_one(job, rows.get(job.job_id), member, lease, cause=cause, error=error)
        if count:
            parts.tally.swept += count
            _log.warning("jobs_swept", f"{count} jobs came back: {error}", count=count)

    def _return_one(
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
        settling = self._settling
        if row is not None and row.has_ended:
            settling.finish_later(Finish(row, token, member, requeues=False))
        elif row is not None and row.retries > job.retries:
            # PostgreSQL was told that it failed, Redis was not.
            settling.finish_later(Finish(row._replace(status=QUEUED), token, member, requeues=True))
        elif row is not None and row.status.lower() == "queued" and lease is not None:
            # It was handed back, or never handed out: tq marks a row before that.
            settling.finish_later(Finish(job._replace(status=QUEUED), token, member, requeues=True))
        else:
            ending = conclude(job, cause=cause, now_us=self._parts.now_us, error=error)
            finish = Finish(ending.job, token, member, ending.requeues, ending.letter, ending.lost)
            settling.end(Change(ending.job), finish, lambda _: None)

    async def _read(self, member: bytes) -> StoredJob | None:
        """The job in a member of the running set; one that is none is set aside."""
        try:
            return read_job(split_running(member.decode()))
        except (BadJob, UnicodeDecodeError) as error:
            await set_aside(self._parts, RUNNING_KEY, member, f"no job: {error}")
            return None

    # ------------------------------------------------------------ scores

    async def rescore(self) -> None:
        """Jobs that a StackDuck server enqueued and that are due go into the band of their priority.

        Its scores are shifted by priority, so what has just become due stands at now, now + 1000 or now + 2000. What was
        there before is looked through when its type is first seen, and again now and then: a job for a time that has passed
        stands anywhere between. What workers of this broker ask for is looked at even if it had no queue at the last look around.
        """
        asked = {job_type for session in self._parts.sessions for job_type in session.job_types}
        for job_type in sorted(asked.union(self.job_types)):
            with suppress(Refused):  # its queue is none, and the others are not to wait for that
                await self._rescore_type(job_type, self._parts.clock.now_ms() // 1000)

    async def _rescore_type(self, job_type: str, now_s: int) -> None:
        since = self._scanned.get(job_type)
        clock = self._parts.clock
        began_ms = clock.monotonic_ms()
        if since is None or began_ms >= self._again_ms[job_type]:
            await self._rescore_between(job_type, READY_BELOW, now_s + 2 * PRIORITY_OFFSET_S)
            took_ms = clock.monotonic_ms() - began_ms
            self._again_ms[job_type] = began_ms + max(self._parts.pace.sweep_ms, REST * took_ms)
        else:
            for offset in (0, PRIORITY_OFFSET_S, 2 * PRIORITY_OFFSET_S):
                low = READY_BELOW if not offset else since - WINDOW_S + offset
                await self._rescore_between(job_type, low, now_s + offset)
        self._scanned[job_type] = now_s

    async def _rescore_between(self, job_type: str, low: int, high: int) -> None:
        offset = 0
        while members := await self._parts.redis.queue_page(job_type, low, high, offset):
            offset += len(members) - await self._rescore_members(job_type, members)

    async def _rescore_members(self, job_type: str, members: Sequence[bytes]) -> int:
        """How many moved."""
        parts = self._parts
        scored: list[tuple[float, bytes]] = []
        moved = 0
        for member in members:
            try:
                job = read_job(member.decode())
            except (BadJob, UnicodeDecodeError) as error:
                moved += await set_aside(parts, QUEUE_PREFIX + job_type, member, f"no job: {error}")
                continue
            score = score_of(job, parts.now_us)
            if score < READY_BELOW:
                scored.append((score, member))
        if scored:
            await parts.redis.rescore(job_type, scored)
            parts.wake.set()
        return moved + len(scored)


async def set_aside(parts: Parts, key: str, member: bytes, reason: str) -> bool:
    parts.tally.set_aside += 1
    _log.warning("member_set_aside", f"a member of {key} was set aside: {reason[:200]}")
    return await parts.redis.set_aside(key, member, reason=reason, now_text=moment(parts.clock.now_ms()))
