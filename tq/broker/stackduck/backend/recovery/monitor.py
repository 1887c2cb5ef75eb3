"""Runs the periodic jobs: probing the stores, catching up after an outage, and reaping.

The names of the job functions appear in the `chore_failed` log event, so they are stable.
"""

import asyncio
from collections.abc import Awaitable, Callable

from tq.broker.lifecycle import CannotStart
from tq.broker.stackduck.backend.context import BackendContext
from tq.broker.stackduck.backend.recovery.lost_leases import restore_leases
from tq.broker.stackduck.backend.recovery.reaper import Reaper
from tq.broker.stackduck.backend.settle import Settler
from tq.broker.stackduck.backend.submit import Submitter
from tq.broker.stackduck.backend.table_fallback import TableFallback
from tq.broker.stackduck.stores.availability import RETRY_MS, StoreRefused, StoreUnavailable
from tq.broker.stackduck.stores.postgres_queue import PostgresQueue
from tq.broker.stackduck.stores.redis_queue import id_of
from tq.cancelling import cancel_all
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

RESCORE_S = 0.2
DEPTH_S = 1.0
ENDED_S = 1.0
"""Maximum delay before a job finished by a StackDuck server is seen."""
AWAITED_MAX = 1_000
LIMITS_S = 1.0
"""Interval at which the copies of the rate limits are compared."""
KIND_S = 1.0
"""How often a broker checks that all brokers agree on whether to use Redis.

It bounds how long one that started during an outage may run next to one of the other kind.
"""
ASSIGNMENTS_S = 0.5
"""How long the records of which worker ran a job are collected before one statement writes them."""


class Monitor:
    def __init__(
        self,
        context: BackendContext,
        settler: Settler,
        submitter: Submitter,
        reaper: Reaper,
        table: TableFallback,
        *,
        poll_finished: Callable[[list[bytes]], Awaitable[None]],
        end_overdue: Callable[[], None],
        let_go: Callable[[], Awaitable[None]],
    ) -> None:
        self._context = context
        self._settler = settler
        self._submitter = submitter
        self._reaper = reaper
        self._table = table
        context.rows.store.on_down.append(self._expect_pending_writes)
        self._poll_finished = poll_finished
        self._end_overdue = end_overdue
        self._let_go = let_go
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopped = False
        self._caught_up = -1
        """Redis's outage count at the last catch-up."""
        self.depth = 0
        """Jobs in all queues at the last check."""

    def begin(self) -> None:
        """Start the periodic jobs."""
        context = self._context
        jobs: tuple[tuple[float, Callable[[], Awaitable[None]]], ...] = (
            (RETRY_MS / 1000, self._check_redis),
            (RETRY_MS / 1000, self._check_postgres),
            (context.intervals.heartbeat_ms / 1000, self._ask_postgres),
            (min(KIND_S, context.intervals.heartbeat_ms / 1000), self._declare_queue_kind),
            (context.intervals.sweep_ms / 1000, self._reaper.sweep),
            (context.intervals.sweep_ms / 1000, self._let_go),
            (context.intervals.heartbeat_ms / 1000, self._table.renew),
            (context.intervals.sweep_ms / 1000, self._table.sweep_table),
            (context.intervals.sweep_ms / 1000, context.optional_tables.check),
            (context.intervals.sweep_ms / 1000, context.assignments.prune),
            (ASSIGNMENTS_S, context.assignments.flush),
            (LIMITS_S, context.limits.sync_redis),
            (LIMITS_S, context.limits.sync_table),
            (RESCORE_S, self._reaper.rescore),
            (DEPTH_S, self._measure),
            (ENDED_S, self._check_awaited),
            (RETRY_MS / 1000, self._listen),
        )
        self._tasks = [context.spawn(self._repeat(seconds, job)) for seconds, job in jobs]

    async def stop(self) -> None:
        """Cancel the periodic jobs and wait for them."""
        self._is_stopped = True
        await cancel_all(self._tasks)

    async def probe(self) -> None:
        """Probe both stores at startup, tolerating outages. Raises CannotStart or UnusableSchema."""
        context = self._context
        checks = (self._check_postgres, context.optional_tables.check, context.queue_kind.heartbeat)
        for probe in (*checks, self._check_redis):
            try:
                await probe()
            except StoreUnavailable:
                continue

    async def _repeat(self, seconds: float, job: Callable[[], Awaitable[None]]) -> None:
        message = ""
        while not self._is_stopped:
            text = ""
            try:
                await job()
            except Exception as error:  # noqa: BLE001  one failing job must not stop the others
                # An outage has been logged already.
                if isinstance(error, StoreRefused) or not isinstance(error, StoreUnavailable):
                    text = f"{type(error).__name__}: {str(error)[:200]}"
            if text and text != message:
                _log.error("chore_failed", text, chore=job.__name__)
            message = text
            await asyncio.sleep(seconds)

    # ------------------------------------------------------------ stores

    @property
    def _is_behind(self) -> bool:
        """Whether jobs or outcomes are waiting for the queue to accept them."""
        return bool(self._context.fallback or self._settler.late_count or self._table.is_behind)

    async def _check_redis(self) -> None:
        """Heartbeat to the queue, in Redis or not, and catch up after an outage."""
        context, clock = self._context, self._context.clock
        store = context.queue.store
        if (
            store.is_up
            and self._caught_up == store.outages
            and not self._is_behind
            and clock.monotonic_ms() - self._settler.last_heartbeat_ms < context.intervals.heartbeat_ms
        ):
            return
        await context.queue.probe()
        self._settler.last_heartbeat_ms = clock.monotonic_ms()
        # Read the count now: another outage may have been recorded during the probe.
        outages = store.outages
        if self._caught_up != outages or self._is_behind:
            await self._restore()
            self._caught_up = outages

    async def _restore(self) -> None:
        """Apply to Redis the updates that it missed during an outage. The order matters."""
        context = self._context
        waited = len(context.fallback)
        if context.redis is not None:
            await self._table.remove_stale_leases(context.redis)
        await self._settler.catch_up()
        await restore_leases(context, context.sessions.held.values())
        if context.redis is not None and context.rows.store.is_up:
            await self._table.correct_queues(context.redis)
        await self._submitter.flush_fallback()
        if waited:
            _log.info("memory_emptied", f"{waited} jobs went from memory into Redis", count=waited)
        context.wake.set()

    async def _check_postgres(self) -> None:
        if not self._context.rows.store.is_up:
            self._expect_pending_writes()
            await self._context.rows.probe()
        await self._submitter.resolve_in_doubt()
        await self._flush_pending_writes()

    async def _ask_postgres(self) -> None:
        """Probe PostgreSQL, so that an idle broker also notices an outage."""
        if self._context.rows.store.is_up:
            await self._context.rows.probe()

    async def _declare_queue_kind(self) -> None:
        try:
            await self._context.queue_kind.heartbeat()
        except CannotStart as error:
            self._context.on_fatal(error)

    def _expect_pending_writes(self) -> None:
        """Note that Redis may hold outcomes that PostgreSQL lacks, as it does while only PostgreSQL is
        down.
        """
        self._table.may_lack_outcomes |= self._context.queue.store.is_up

    async def _flush_pending_writes(self) -> None:
        redis = self._context.redis
        if redis is None:
            return
        while redis.store.is_up and (pending_writes := await redis.pending_writes.next_batch()):
            await self._settler.apply_pending(pending_writes)
        if redis.store.is_up and self._context.rows.store.is_up:
            self._table.may_lack_outcomes = False

    # ------------------------------------------------------------ other periodic jobs

    async def _measure(self) -> None:
        self._end_overdue()
        queue = self._context.queue
        if isinstance(queue, PostgresQueue):
            self.depth = await queue.depth()
        elif queue.store.is_up:
            self.depth = sum(await queue.depths(self._reaper.job_types))

    async def _check_awaited(self) -> None:
        awaited = self._context.waiters.awaited(AWAITED_MAX)
        ids = list(dict.fromkeys([*awaited, *self._context.event_bus.watched]))[:AWAITED_MAX]
        if ids:
            await self._poll_finished(ids)

    async def _listen(self) -> None:
        if self._context.redis is None:
            return  # polling finds what other brokers did
        async for message in self._context.redis.listen():
            word, _, rest = message.partition(" ")
            if word == "ready":
                self._context.wake.set()
            elif word == "ended":
                ids = [id_of(text.encode()) for text in rest.split()]
                waiters = self._context.waiters
                wanted = [
                    each
                    for each in ids
                    if waiters.is_awaited(each) or each in self._context.event_bus.watched
                ]
                if wanted:
                    await self._poll_finished(wanted)
