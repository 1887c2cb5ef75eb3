"""Proposes a Tick when the machine has something due. Leader only."""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable

TICK_SPACING_MS = 5
"""The minimum interval between ticks, so that nearby timers share an entry."""
POLL_MS = 1_000
"""The longest sleep, so that a step of the wall clock is noticed."""


class Ticker:
    def __init__(
        self,
        loop: AbstractEventLoop,
        *,
        next_due_ms: Callable[[], int | None],
        now_ms: Callable[[], int],
        tick: Callable[[Callable[[], None]], None],
    ) -> None:
        """Create the ticker.

        `tick(done)` proposes a Tick, and calls `done` once it is applied or has failed.
        """
        self._loop = loop
        self._next_due_ms = next_due_ms
        self._now_ms = now_ms
        self._tick = tick
        self._timer: TimerHandle | None = None
        self._at: float = 0.0
        self._is_ticking = False
        self._is_stopped = False

    def reschedule(self) -> None:
        """Bring the timer forward if needed. Call after every entry."""
        if self._is_ticking or self._is_stopped:
            return
        due_ms = self._next_due_ms()
        wait_ms = POLL_MS if due_ms is None else min(max(due_ms - self._now_ms(), TICK_SPACING_MS), POLL_MS)
        at = self._loop.time() + wait_ms / 1000
        if self._timer is not None:
            if self._at <= at:
                return
            self._timer.cancel()
        self._at = at
        self._timer = self._loop.call_at(at, self._fire)

    def stop(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _fire(self) -> None:
        self._timer = None
        due_ms = self._next_due_ms()
        if due_ms is not None and due_ms <= self._now_ms():
            self._is_ticking = True
            self._tick(self._ticked)
        else:
            self.reschedule()

    def _ticked(self) -> None:
        self._is_ticking = False
        self.reschedule()
