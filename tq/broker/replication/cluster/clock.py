"""What time it is in a cluster: that of the middle one of its nodes' clocks, so that one that is wrong changes nothing.

Entries are stamped with the leader's time, and stamps never go back: a leader whose clock is a year ahead would run what is
scheduled, expire what may still run, and forget what has ended, and those after it would have to go on from there. So nodes tell
each other the time. Of two that differ the earlier one counts: what is late can be waited for.
"""

from __future__ import annotations

from collections.abc import Callable

from tq.clock import Clock
from tq.telemetry.logs import get_logger

_log = get_logger("raft")

TOLERANCE_MS = 1_000
"""A node that is off by less goes by its own clock: what comes over the network comes late."""
FRESH_MS = 10_000
"""What a peer said longer ago does not count: it is gone, or hangs."""
REPORT_SECONDS = 2.0
"""How often nodes tell each other."""
CONFIRM_MS = 3_000
"""Longer than from one word to the next. A peer that falls behind is believed once it has said so for this long, with no
pause as long."""


class ClusterClock:
    """The machine's clocks (`tq.clock.Clock`), the wall clock put right where the other nodes disagree with it."""

    def __init__(self, own: Clock) -> None:
        self._own = own
        self.monotonic_ms: Callable[[], int] = own.monotonic_ms
        self.monotonic_ns: Callable[[], int] = own.monotonic_ns
        self._heard: dict[str, tuple[int, int]] = {}
        """Peer -> its wall clock less our monotonic one, and when it said so."""
        self._doubted_ms: dict[str, int] = {}
        """Peer -> since when its words are behind what counts of it."""
        self._is_off = False

    def on_peer_time(self, peer: str, now_ms: int) -> None:
        """A peer says what time it is; a later word takes the place of an earlier one."""
        at_ms = self.monotonic_ms()
        ahead_ms = now_ms - at_ms
        before_ms, said_ms = self._heard.get(peer, (ahead_ms, at_ms))
        since_ms = self._doubted_ms.pop(peer, at_ms)
        if at_ms - said_ms > CONFIRM_MS:
            since_ms = at_ms
        # What waited behind something large, or while this process was stopped, comes late and makes the peer look behind.
        if ahead_ms < before_ms - TOLERANCE_MS // 2 and at_ms - since_ms < CONFIRM_MS:
            ahead_ms, self._doubted_ms[peer] = before_ms, since_ms
        self._heard[peer] = (ahead_ms, at_ms)
        self._look()

    def now_ms(self) -> int:
        own_ms = self._own.now_ms()
        if not self._heard:
            return own_ms
        middle_ms = self._middle_ms(own_ms)
        return own_ms if abs(own_ms - middle_ms) <= TOLERANCE_MS else middle_ms

    @property
    def problem(self) -> str:
        """What is wrong with this node's clock; empty = nothing that its peers know of."""
        off_ms = (own_ms := self._own.now_ms()) - self._middle_ms(own_ms)
        if abs(off_ms) <= TOLERANCE_MS:
            return ""
        return (
            f"this machine's clock is {abs(off_ms) / 1000:.0f} s {'ahead of' if off_ms > 0 else 'behind'} the other nodes', "
            "by which the cluster goes: set it right, and keep it so (NTP)"
        )

    def _middle_ms(self, own_ms: int) -> int:
        at_ms = self.monotonic_ms()
        clocks = [
            ahead_ms + at_ms for ahead_ms, said_ms in self._heard.values() if at_ms - said_ms < FRESH_MS
        ]
        clocks.append(own_ms)
        clocks.sort()
        return clocks[(len(clocks) - 1) // 2]

    def _look(self) -> None:
        problem = self.problem
        if problem and not self._is_off:
            _log.warning("clock_off", problem)
        self._is_off = bool(problem)
