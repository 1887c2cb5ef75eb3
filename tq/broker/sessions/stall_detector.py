"""What is made good when this process stood still: a virtual machine that was moved, a stopped container, SIGSTOP.

The clocks went on, and what workers sent meanwhile lies unread in the sockets; timers come first. Judged by the clock all
workers would be lost and their tasks run twice, three times in a row to dead letter. So the time in which nobody
listened is neither silence of theirs nor run time of attempts.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Callable

from tq.broker.sessions.registry import HEARTBEAT_SLACK_MS, WorkerRegistry


class StallDetector:
    """For a node that keeps workers."""

    def __init__(self, loop: AbstractEventLoop, roster: WorkerRegistry, now_ms: Callable[[], int]) -> None:
        """now_ms: the time that leases go by."""
        self._loop = loop
        self._roster = roster
        self._now_ms = now_ms
        self._looked_s, self._looked_ms = 0.0, 0

    def reset(self) -> None:
        """From now on this node keeps workers."""
        self._looked_s, self._looked_ms = self._loop.time(), self._now_ms()

    def check(self) -> int | None:
        """To be called several times a second, and before anything is held against a worker.

        Excuses the workers if nobody listened since the last look, and gives the time of that, for the leases.
        """
        before_s, before_ms = self._looked_s, self._looked_ms
        self.reset()
        stood_ms = round(1000 * (self._looked_s - before_s))
        if stood_ms < HEARTBEAT_SLACK_MS:
            return None  # within the slack that beats have
        self._roster.extend_deadlines(stood_ms)
        return before_ms
