"""Check the timeouts of all a server's connections with one timer, in slices."""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Iterable
from typing import Protocol

SWEEP_MS_MAX = 1_000
SWEEP_MS_MIN = 10
SWEEP_SLICE = 500
"""Connections checked per event loop iteration: about half a millisecond."""


class Swept(Protocol):
    """A connection whose timeouts are checked periodically."""

    def sweep(self, now_ms: int) -> None: ...


class Sweeper:
    def __init__(
        self,
        loop: AbstractEventLoop,
        now_ms: Callable[[], int],
        connections: Callable[[], Iterable[Swept]],
        before: Callable[[], None],
        *timeouts_ms: int,
    ) -> None:
        """Sweep four times per shortest timeout. `before` runs ahead of each sweep, even a skipped one."""
        self._loop = loop
        self._now_ms = now_ms
        self._connections = connections
        self._before = before
        self._interval_ms = max(SWEEP_MS_MIN, min(SWEEP_MS_MAX, min(timeouts_ms) // 4))
        self._swept_ms = 0
        self._timer: TimerHandle | None = None

    def start(self) -> None:
        """Start sweeping. Idempotent."""
        if self._timer is None:
            self._swept_ms = self._now_ms()
            self._set_timer()

    def stop(self) -> None:
        """Stop sweeping. Idempotent, and safe before `start`."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_timer(self) -> None:
        self._timer = self._loop.call_later(self._interval_ms / 1000, self._sweep)

    def _sweep(self) -> None:
        now_ms = self._now_ms()
        # After an event loop stall, peers only appear idle, so skip this sweep.
        stalled = now_ms - self._swept_ms > 2 * self._interval_ms
        self._swept_ms = now_ms
        self._set_timer()
        self._before()
        if not stalled:
            self._sweep_some(list(self._connections()))

    def _sweep_some(self, rest: list[Swept]) -> None:
        """Check one slice and yield to the event loop before the next."""
        for connection in rest[-SWEEP_SLICE:]:
            connection.sweep(self._swept_ms)
        del rest[-SWEEP_SLICE:]
        if rest:
            self._loop.call_soon(self._sweep_some, rest)
