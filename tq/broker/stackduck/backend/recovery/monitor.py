"""Looks after the two stores: whether they are there, and what is to be done when one comes back."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from tq.broker.stackduck.backend.context import Parts
from tq.broker.stackduck.backend.recovery.lost_leases import hold_again
from tq.broker.stackduck.backend.recovery.reaper import Sweeping
from tq.broker.stackduck.backend.settle import Settling
from tq.broker.stackduck.backend.submit import Intake
from tq.broker.stackduck.stores.availability import RETRY_MS, Refused, StoreAway
from tq.broker.stackduck.stores.redis_queue import id_of
from tq.cancelling import cancel_all
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

RESCORE_S = 0.2
DEPTH_S = 1.0
ENDED_S = 1.0
"""How late the end of a job is noticed that a StackDuck server completed."""
AWAITED_MAX = 1_000


class Watch:
    def __init__(
        self,
        parts: Parts,
        settling: Settling,
        intake: Intake,
        sweeping: Sweeping,
        *,
        look_for_ended: Callable[[list[bytes]], Awaitable[None]],
        end_overdue: Callable[[], None],
        let_go: Callable[[], Awaitable[None]],
    ) -> None:
        self._parts = parts
        self._settling = settling
        self._intake = intake
        self._sweeping = sweeping
        self._look_for_ended = look_for_ended
        self._end_overdue = end_overdue
        self._let_go = let_go
        self._chores: list[asyncio.Task[None]] = []
        self._is_over = False
        self._caught_up = -1
        """Outages of Redis when it was last told what it had missed."""
        self.depth = 0
        """Jobs in all queues, as of the last look."""

    def begin(self) -> None:
        """Everything that runs for as long as the broker does."""
        parts = self._parts
        chores: tuple[tuple[float, Callable[[], Awaitable[None]]], ...] = (
            (RETRY_MS / 1000, self._look_at_redis),
            (RETRY_MS / 1000, self._look_at_postgres),
            (parts.pace.show_ms / 1000, self._ask_postgres),
            (parts.pace.sweep_ms / 1000, self._sweeping.sweep),
            (parts.pace.sweep_ms / 1000, self._let_go),
            (RESCORE_S, self._sweeping.rescore),
            (DEPTH_S, self._measure),
            (ENDED_S, self._look_at_awaited),
            (RETRY_MS / 1000, self._listen),
        )
        self._chores = [parts.spawn(self._repeat(seconds, chore)) for seconds, chore in chores]

    async def stop(self) -> None:
        """Returns when nothing of it runs any more."""
        self._is_over = True
        await cancel_all(self._chores)

    async def look(self) -> None:
        """Once, at the start: with either store away the broker starts all the same."""
        for look in (self._look_at_postgres, self._look_at_redis):
            try:
                await look()
            except StoreAway:
                continue

    async def _repeat(self, seconds: float, chore: Callable[[], Awaitable[None]]) -> None:
        said = ""
        while not self._is_over:
            text = ""
            try:
                await chore()
            except Exception as error:  # noqa: BLE001  a chore that fails must not end the others
                # An outage was logged, and the next round sees whether it is over.
                if isinstance(error, Refused) or not isinstance(error, StoreAway):
                    text = f"{type(error).__name__}: {str(error)[:200]}"
            if text and text != said:
                _log.error("chore_failed", text, chore=chore.__name__)
            said = text
            await asyncio.sleep(seconds)

    # ------------------------------------------------------------ stores

    async def _look_at_redis(self) -> None:
        parts, clock = self._parts, self._parts.clock
        store = parts.redis.store
        if (
            store.is_up
            and self._caught_up == store.outages
            and not parts.backlog
            and clock.monotonic_ms() - self._settling.shown_ms < parts.pace.show_ms
        ):
            return
        await parts.redis.look()
        self._settling.shown_ms = clock.monotonic_ms()
        # Counted, not remembered from before the look: others may have found Redis away while it was under way.
        outages = store.outages
        if self._caught_up != outages or parts.backlog:
            await self._restore()
            self._caught_up = outages

    async def _restore(self) -> None:
        """Redis is back: tell it what happened meanwhile, in this order. Raises StoreAway."""
        parts = self._parts
        waited = len(parts.backlog)
        await self._settling.catch_up()
        await hold_again(parts, parts.sessions.held.values())
        await self._intake.put_back()
        if waited:
            _log.info("memory_emptied", f"{waited} jobs went from memory into Redis", count=waited)
        parts.wake.set()

    async def _look_at_postgres(self) -> None:
        if not self._parts.rows.store.is_up:
            await self._parts.rows.look()
        await self._intake.settle_doubts()
        await self._repay()

    async def _ask_postgres(self) -> None:
        """A broker without work has no other reason to, and would call itself healthy without it."""
        if self._parts.rows.store.is_up:
            await self._parts.rows.look()

    async def _repay(self) -> None:
        redis = self._parts.redis
        while redis.store.is_up and (owed := await redis.owed.some()):
            await self._settling.write_down(owed)

    # ------------------------------------------------------------ the rest

    async def _measure(self) -> None:
        self._end_overdue()
        redis = self._parts.redis
        if redis.store.is_up:
            self.depth = sum(await redis.depths(self._sweeping.job_types))

    async def _look_at_awaited(self) -> None:
        awaited = self._parts.waiters.awaited(AWAITED_MAX)
        ids = list(dict.fromkeys([*awaited, *self._parts.feed.watched]))[:AWAITED_MAX]
        if ids:
            await self._look_for_ended(ids)

    async def _listen(self) -> None:
        async for said in self._parts.redis.listen():
            word, _, rest = said.partition(" ")
            if word == "ready":
                self._parts.wake.set()
            elif word == "ended":
                ids = [id_of(text.encode()) for text in rest.split()]
                waiters = self._parts.waiters
                wanted = [
                    each for each in ids if waiters.is_awaited(each) or each in self._parts.feed.watched
                ]
                if wanted:
                    await self._look_for_ended(wanted)
