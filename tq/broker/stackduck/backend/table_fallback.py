"""Takes jobs from PostgreSQL while Redis is down, and corrects Redis when it returns.

- Claiming a row is atomic, so brokers cannot take the same job.
- Brokers renew their rows also while Redis is up, because another broker may be unable to reach it.
- Redis returns with the entries it had. Each broker removes those of the jobs that it handled, and the
  dispatcher checks every entry against its row, in case that broker is dead or still catching up.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from tq.broker.stackduck.backend.context import BackendContext
from tq.broker.stackduck.backend.sessions import LeasedJob
from tq.broker.stackduck.model.stored import QUEUE_PREFIX, QUEUED, RUNNING_KEY, BadJob, StoredJob, read_job
from tq.broker.stackduck.stores.batching import PAGE, batches
from tq.broker.stackduck.stores.redis_queue import RedisQueue, id_of
from tq.broker.stackduck.stores.row_leases import CANDIDATES_MAX, RowState
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

SLOW_SCAN_MS = 100
SLOW_SCAN_BACKOFF_FACTOR = 10
"""For how long the result of a slow scan is reused, as a multiple of the scan's duration.

StackDuck's indexes make a scan read every queued row.
"""
FULL_SCAN_REUSE_MS = 1_000
"""How long a scan that found a backlog is reused, which bounds the delay of a more urgent job."""
HANDLED_MAX = 200_000
"""The most jobs whose Redis entries are corrected after an outage.

The dispatcher's check covers any more.
"""
PRUNED_MAX = 10_000
"""The most jobs in memory that one sweep compares with their rows."""


@dataclass(slots=True)
class _Scan:
    ids: deque[bytes]
    is_full: bool
    expires_ms: int


class TableFallback:
    """Queues jobs through PostgreSQL while Redis is down. Async methods raise TqError."""

    def __init__(self, context: BackendContext) -> None:
        self._context = context
        self._scans: dict[tuple[str, ...], _Scan] = {}
        self._handled: dict[bytes, tuple[str, int]] = {}
        """The jobs whose Redis entries must be corrected: each one's type, and its highest outdated token."""
        self.may_lack_outcomes = False
        """Whether Redis may hold pending writes. Older rows then do not show which jobs have run."""

    @property
    def is_behind(self) -> bool:
        return bool(self._handled)

    def note(self, job_id: bytes, job_type: str, token: int = 0) -> None:
        """Remember to correct the job's entries in Redis, and its lease if that is not above `token`."""
        before = self._handled.get(job_id)
        if before is not None or len(self._handled) < HANDLED_MAX:
            self._handled[job_id] = job_type, max(token, before[1] if before else 0)

    # ------------------------------------------------------------ during an outage

    async def take(self, job_types: tuple[str, ...], limit: int, now_ms: int) -> tuple[list[StoredJob], bool]:
        """Lease up to `limit` due jobs by priority. Also returns whether more may be due."""
        context = self._context
        scan = await self._scan(job_types, now_ms)
        claimed: list[bytes] = []
        while scan.ids and not claimed:
            ids = [scan.ids.popleft() for _ in range(min(limit, len(scan.ids)))]
            won = await context.row_leases.claim(ids, now_ms=now_ms)
            claimed = [job_id for job_id in ids if job_id in won]
            if not claimed and scan.ids:
                # Another broker is ahead in the same list.
                states = await context.row_leases.states(list(scan.ids))
                scan.ids = deque(each for each in scan.ids if _is_queued(states.get(each)))
        if not claimed:
            return [], False
        context.fallback.discard(claimed)
        rows = await context.rows.find(claimed)
        jobs = [rows[each]._replace(status=QUEUED, started_us=None) for each in claimed if each in rows]
        return jobs, bool(scan.ids) or scan.is_full

    async def _scan(self, job_types: tuple[str, ...], now_ms: int) -> _Scan:
        context = self._context
        began_ms = context.clock.monotonic_ms()
        self._scans = {types: scan for types, scan in self._scans.items() if scan.expires_ms > began_ms}
        scan = self._scans.get(job_types)
        if scan is not None and (scan.ids or not scan.is_full):
            return scan
        since_us = context.rows.store.changed_ms * 1000 if self.may_lack_outcomes else None
        ids = await context.row_leases.scan(job_types, now_ms=now_ms, since_us=since_us)
        took_ms, is_full = context.clock.monotonic_ms() - began_ms, len(ids) == CANDIDATES_MAX
        reuse_ms = max(
            SLOW_SCAN_BACKOFF_FACTOR * took_ms if took_ms > SLOW_SCAN_MS else 0,
            FULL_SCAN_REUSE_MS if is_full else 0,
        )
        scan = self._scans[job_types] = _Scan(deque(ids), is_full, began_ms + reuse_ms)
        return scan

    async def adopt(self, listed: Sequence[tuple[bytes, int]]) -> list[StoredJob]:
        """Take over a worker's attempts, given as (job id, token), and return those that are current."""
        tokens = dict(listed)
        rows = await self._context.rows.find(await self._context.row_leases.adopt(listed))
        for job in rows.values():
            self.note(job.job_id, job.job_type, tokens[job.job_id])
        return list(rows.values())

    async def renew(self) -> None:
        """Renew the rows of this broker's jobs, and abort those that another broker has taken or ended."""
        context = self._context
        if context.redis is None:
            return
        since_ms = context.clock.now_ms() - context.intervals.heartbeat_ms  # most attempts end sooner
        held = [each for each in context.sessions.held.values() if each.started_ms < since_ms]
        for page in batches(held, lambda _: 1):
            await self.drop_superseded(page)
            if runs := [(each.job.job_id, each.started_ms) for each in page if self._is_held(each)]:
                await context.row_leases.renew(runs)

    async def drop_superseded(self, held: Sequence[LeasedJob]) -> None:
        """Abort the attempts whose job was claimed again, or whose end Redis cannot report."""
        context = self._context
        ids = [each.job.job_id for each in held]
        states = await context.row_leases.states(ids)
        for each in held:
            state = states.get(each.job.job_id)
            if state is None or not self._is_held(each):
                continue
            is_over = state.status not in ("queued", "running") or state.retries > each.job.retries
            if state.table_lease_ms > each.token // 1000 or (is_over and not context.queue.store.is_up):
                context.sessions.lose(each, "it was ended elsewhere")

    async def moved(self, held: Sequence[LeasedJob]) -> set[bytes]:
        """Return the jobs that another broker has adopted or claimed in the table."""
        states = await self._context.row_leases.states([each.job.job_id for each in held])
        return {
            each.job.job_id
            for each in held
            if (state := states.get(each.job.job_id)) and state.table_lease_ms not in (0, each.started_ms)
        }

    async def sweep_table(self) -> None:
        """Requeue the jobs of dead brokers, and drop from memory those that other brokers have taken."""
        context = self._context
        if context.redis is None or context.redis.store.is_up:
            return
        if ids := context.fallback.rotate(PRUNED_MAX):
            states = await context.row_leases.states(ids)
            context.fallback.discard(each for each in ids if not _is_queued(states.get(each)))
        # Nobody could renew a lease while PostgreSQL was down.
        if self.may_lack_outcomes or context.rows.store.up_for_ms <= context.intervals.alive_ms:
            return
        while requeued := await context.row_leases.requeue_expired():
            for job_id, job_type in requeued.items():
                self.note(job_id, job_type, context.now_us)
            count = len(requeued)
            context.counters.swept += count
            _log.warning("jobs_swept", f"{count} jobs were requeued: its broker was lost", count=count)
            context.wake.set()

    def _is_held(self, held: LeasedJob) -> bool:
        return not held.settling and self._context.sessions.held.get(held.job.job_id) is held

    # ------------------------------------------------------------ after an outage

    async def remove_stale_leases(self, redis: RedisQueue) -> None:
        """Remove the attempts that this broker has superseded or adopted from the running set."""
        if not self._handled:
            return
        members = [member async for member, _ in redis.running() if id_of(member[:36]) in self._handled]
        for page in batches(members, lambda _: 1):
            ids = [id_of(member[:36]) for member in page]
            for job_id, member, lease in zip(ids, page, await redis.lease_of(ids), strict=True):
                held = self._context.sessions.held.get(job_id)
                if held is not None and held.member == member:
                    continue
                if lease is None or lease.token <= self._handled[job_id][1]:
                    await redis.remove_stale(RUNNING_KEY, [(job_id, member, lease.token if lease else 0)])

    async def correct_queues(self, redis: RedisQueue) -> None:
        """Remove queue entries that differ from their rows, and keep the waiting jobs for the next flush."""
        context, handled = self._context, dict(self._handled)
        for job_type in {job_type for job_type, _ in handled.values()}:
            entries: list[tuple[StoredJob, bytes]] = []
            async for member in redis.members(job_type):
                if member.startswith(b'{"id":"') and id_of(member[7:43]) not in handled:
                    continue  # avoids parsing the whole queue
                with suppress(BadJob, UnicodeDecodeError):
                    if (job := read_job(member.decode())).job_id in handled:
                        entries.append((job, member))
                if len(entries) == PAGE:
                    await self._remove_stale_entries(redis, job_type, entries)
                    entries = []
            await self._remove_stale_entries(redis, job_type, entries)
        ids = iter(handled)
        while page := list(islice(ids, PAGE)):
            waiting = context.rows.each("WHERE id = ANY($1::uuid[]) AND lower(status) = 'queued'", page)
            context.fallback.add([job async for job in waiting], context.now_us)
            for job_id in page:
                if self._handled[job_id] is handled[job_id]:
                    del self._handled[job_id]

    async def _remove_stale_entries(
        self, redis: RedisQueue, job_type: str, entries: Sequence[tuple[StoredJob, bytes]]
    ) -> None:
        rows = await self._context.rows.find(job.job_id for job, _ in entries)
        stale = [
            (job.job_id, member, 0)
            for job, member in entries
            if (row := rows.get(job.job_id)) is not None
            and (row.status.lower(), row.retries, row.due_us) != ("queued", job.retries, job.due_us)
        ]
        await redis.remove_stale(QUEUE_PREFIX + job_type, stale)


def _is_queued(state: RowState | None) -> bool:
    return state is not None and state.status == "queued"
