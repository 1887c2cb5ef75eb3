"""Detects pauses of the broker process, such as a VM migration, a frozen container or SIGSTOP.

After a pause, timers fire before the heartbeats waiting in sockets are read. Every worker would look dead,
and its tasks would run twice or reach the crash limit. The pause therefore counts neither towards worker
timeouts nor towards leases.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable

from tq.broker.sessions.registry import HEARTBEAT_SLACK_MS, WorkerRegistry


class StallDetector:
    def __init__(self, loop: AbstractEventLoop, registry: WorkerRegistry, now_ms: Callable[[], int]) -> None:
        """Prepare to detect stalls. now_ms: the clock that leases expire by."""
        self._loop = loop
        self._registry = registry
        self._now_ms = now_ms
        self._checked_s, self._checked_ms = 0.0, 0

    def reset(self) -> None:
        """Start measuring from now."""
        self._checked_s, self._checked_ms = self._loop.time(), self._now_ms()

    def check(self) -> int | None:
        """If the process stalled, extend the workers' deadlines and return the time of the previous check.

        Call several times a second, and before timing out a worker or lease. The caller renews the leases.
        """
        before_s, before_ms = self._checked_s, self._checked_ms
        self.reset()
        stalled_ms = round(1000 * (self._checked_s - before_s))
        if stalled_ms < HEARTBEAT_SLACK_MS:
            return None  # heartbeats already tolerate this much
        self._registry.extend_deadlines(stalled_ms)
        return before_ms
