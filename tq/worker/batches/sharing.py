"""Shares a worker's slots between its sessions: one for ordinary tasks, and one for each batch handler.

The broker knows each session's capacity, but not that they draw on the same slots. So work may arrive while
no slot is free. The sessions then take turns. One whose work waits too long returns it for other workers, and
is suspended until its turn comes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol

from tq.clock import Clock
from tq.worker.link.connection import BrokerConnection
from tq.worker.link.result_sender import ResultSender
from tq.worker.slots.consumer import Consumer

SLOT_WAIT_MS_MAX = 1_000
"""Work that has waited this long for a slot is returned. It is well within the slack of a lease."""


class Claimant(Protocol):
    """A session that needs slots."""

    @property
    def connection(self) -> BrokerConnection: ...

    @property
    def has_room(self) -> bool:
        """Whether the executor that it waits for is below its limit."""
        ...

    @property
    def has_pause(self) -> bool:
        """Whether it has asked for a pause that the broker has yet to acknowledge."""
        ...

    def waited_ms(self, now_ms: int) -> int | None:
        """Return how long its oldest work has waited for a slot, or None if none does."""
        ...

    def start_next(self) -> bool:
        """Use a free slot, if it has work whose executor is below its limit."""
        ...

    def hand_back(self) -> None:
        """Return the work that waits, and lower the session's ceiling so that no more arrives."""
        ...

    def on_resumed(self) -> None:
        """The broker has delivered what it had for this session."""
        ...

    def sweep(self, now_ms: int) -> None: ...


class SlotSharing:
    """Runs on the main loop. Implements `consumer.SlotGranter`."""

    def __init__(self, consumer: Consumer, clock: Clock, claimants: Sequence[Claimant]) -> None:
        self._consumer = consumer
        self._clock = clock
        self._turns = list(claimants)
        """The one that was served longest ago comes first."""
        self._suspended: set[Claimant] = set()
        self._resuming: asyncio.Task[None] | None = None

    @property
    def has_pause(self) -> bool:
        return any(each.has_pause for each in self._turns)

    def grant(self) -> None:
        while self._can_grant and self._serve_one():
            pass
        now_ms = self._clock.monotonic_ms()
        is_waiting = any(each.waited_ms(now_ms) is not None for each in self._turns)
        self._consumer.share_slots(is_wanted=is_waiting or bool(self._suspended or self._resuming))

    def sweep(self, now_ms: int) -> None:
        for claimant in self._turns:
            claimant.sweep(now_ms)
            is_overdue = (claimant.waited_ms(now_ms) or 0) > SLOT_WAIT_MS_MAX
            if is_overdue and not (self._can_grant and claimant.has_room):  # else this process was stalled
                claimant.hand_back()
                self._suspended.add(claimant)
        self.grant()

    def close(self) -> None:
        self._turns = []
        if self._resuming is not None:
            self._resuming.cancel()

    @property
    def _can_grant(self) -> bool:
        """While the buffer is held, the broker is about to recall whatever a pause covers."""
        return self._resuming is None and self._consumer.free_slots > 0 and not self._consumer.buffer.is_held

    def _serve_one(self) -> bool:
        for claimant in self._turns:
            if claimant not in self._suspended:
                if claimant.start_next():
                    self._turns.remove(claimant)
                    self._turns.append(claimant)
                    return True
            elif claimant.has_room:
                self._suspended.remove(claimant)
                # Now, so that the broker sees it before the result that lets another session take more.
                claimant.connection.set_ceiling(None)
                self._resuming = asyncio.create_task(self._resume(claimant))
                break
        return False

    async def _resume(self, claimant: Claimant) -> None:
        """Keep the slot free until the session's work is back. Otherwise the others would always take it."""
        await claimant.connection.caught_up()
        self._resuming = None
        self._turns.sort(key=lambda each: each is not claimant)
        claimant.on_resumed()
        self.grant()


class OrdinaryTasks:
    """The Claimant of the session that receives every task but the items of batches."""

    def __init__(self, consumer: Consumer, connection: BrokerConnection, results: ResultSender) -> None:
        self.connection = connection
        self._results = results
        self._consumer = consumer
        self._returned_lanes: list[str] = []

    @property
    def has_room(self) -> bool:
        return any(map(self._consumer.has_slot, self._waiting_lanes() or self._returned_lanes))

    @property
    def has_pause(self) -> bool:
        return self._results.has_pause

    def waited_ms(self, now_ms: int) -> int | None:
        if not self._consumer.is_shared:
            return None  # they wait only for each other, which is the tuner's concern
        pools = self._consumer.pools.values()
        return max((pool.longest_wait_ms(now_ms) for pool in pools if pool.waiting), default=None)

    def start_next(self) -> bool:
        return self._consumer.start_waiting()

    def hand_back(self) -> None:
        self._returned_lanes = self._waiting_lanes()
        self.connection.set_ceiling(self._consumer.running - self._consumer.batches)
        self._consumer.return_waiting()

    def on_resumed(self) -> None:
        """They are ready as they arrive."""

    def sweep(self, now_ms: int) -> None:
        """The consumer sweeps them."""

    def _waiting_lanes(self) -> list[str]:
        return [lane for lane, pool in self._consumer.pools.items() if pool.waiting]
