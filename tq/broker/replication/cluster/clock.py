"""Cluster time: the median of the nodes' wall clocks.

Log time never goes back, so a leader whose clock ran far ahead would permanently fire schedules, expire tasks
and delete history. Nodes therefore exchange their clocks. With an even number the lower median is used,
because running late is recoverable.
"""

from collections.abc import Callable

from tq.clock import Clock
from tq.telemetry.logs import get_logger

_log = get_logger("raft")

TOLERANCE_MS = 1_000
"""How close to the median a node's clock must be for the node to use it. Reports arrive with a delay."""
REPORT_SECONDS = 2.0
SILENT_ROUNDS_MAX = 5
"""How many time reports a peer may miss before it is ignored.

Unlike seconds, no rounds pass while this node is paused.
"""
CONFIRM_MS = 3_000
"""How long a peer must keep reporting an earlier time before it is accepted. Exceeds REPORT_SECONDS."""


class ClusterClock:
    """A `tq.clock.Clock` whose wall time is corrected when the other nodes disagree with it."""

    def __init__(self, own: Clock) -> None:
        self._own = own
        self.monotonic_ms: Callable[[], int] = own.monotonic_ms
        self.monotonic_ns: Callable[[], int] = own.monotonic_ns
        self._heard: dict[str, tuple[int, int]] = {}
        """Peer -> (its wall time minus our monotonic time, when it was reported)."""
        self._doubted_ms: dict[str, int] = {}
        """When each peer began to report an earlier time than the one that was accepted from it."""
        self._silent_rounds: dict[str, int] = {}
        self._is_off = False

    def on_round(self) -> None:
        """Count a round of time reports, to notice silent peers. Call every REPORT_SECONDS."""
        for peer in self._silent_rounds:
            self._silent_rounds[peer] += 1

    def on_peer_time(self, peer: str, now_ms: int) -> None:
        at_ms = self.monotonic_ms()
        ahead_ms = now_ms - at_ms
        before_ms, reported_ms = self._heard.get(peer, (ahead_ms, at_ms))
        since_ms = self._doubted_ms.pop(peer, at_ms)
        if at_ms - reported_ms > CONFIRM_MS:
            since_ms = at_ms
        # A report delayed by a large message or a local pause makes the peer look behind. One that agrees
        # with this node's clock needs no confirmation: both have stepped back.
        is_earlier = ahead_ms < before_ms - TOLERANCE_MS // 2
        agrees = abs(now_ms - self._own.now_ms()) <= TOLERANCE_MS // 2
        if is_earlier and not agrees and at_ms - since_ms < CONFIRM_MS:
            ahead_ms, self._doubted_ms[peer] = before_ms, since_ms
        self._heard[peer] = (ahead_ms, at_ms)
        self._silent_rounds[peer] = 0
        self._check()

    def now_ms(self) -> int:
        own_ms = self._own.now_ms()
        if not self._heard:
            return own_ms
        median_ms = self._median_ms(own_ms)
        return own_ms if abs(own_ms - median_ms) <= TOLERANCE_MS else median_ms

    @property
    def problem(self) -> str:
        """A description of this node's clock skew, or empty if there is none.

        After a step it waits for a peer's next report, since the peers' clocks may have stepped too.
        """
        return self._describe_skew() if self._is_off else ""

    def _describe_skew(self) -> str:
        off_ms = (own_ms := self._own.now_ms()) - self._median_ms(own_ms)
        if abs(off_ms) <= TOLERANCE_MS:
            return ""
        return (
            f"this machine's clock is {abs(off_ms) / 1000:.0f} s {'ahead of' if off_ms > 0 else 'behind'}"
            " the other nodes', so cluster time is used instead; synchronise it with NTP"
        )

    def _median_ms(self, own_ms: int) -> int:
        at_ms = self.monotonic_ms()
        clocks = [
            ahead_ms + at_ms
            for peer, (ahead_ms, _) in self._heard.items()
            if self._silent_rounds[peer] <= SILENT_ROUNDS_MAX
        ]
        clocks.append(own_ms)
        clocks.sort()
        return clocks[(len(clocks) - 1) // 2]

    def _check(self) -> None:
        problem = self._describe_skew()
        if problem and not self._is_off:
            _log.warning("clock_off", problem)
        self._is_off = bool(problem)
