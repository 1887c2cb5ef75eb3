"""The clock for entry timestamps: wall time that never steps while a task is running.

Schedules need wall time, but leases expire by the same timestamps, and a clock step must not expire them all.
Timestamps therefore advance with the monotonic clock and slew towards wall time by at most 10 %. They step
forward only while no task is leased, and never go back.
"""

from tq.clock import Clock

JUMP_MS = 1_000
"""The smallest difference that counts as a step of the clock, and not as drift."""
DRIFT_DIVISOR = 10
ANCHOR_MS = DRIFT_DIVISOR
"""The least time between two corrections towards wall time, since a smaller one would round to zero."""


class EntryClock:
    def __init__(self, clock: Clock, floor_ms: int = 0) -> None:
        """Start the clock at `floor_ms` or later, which is the last timestamp in the log."""
        self._clock = clock
        self._stamp_ms = max(clock.now_ms(), floor_ms)
        self._monotonic_ms = clock.monotonic_ms()

    def now_ms(self, *, may_jump: bool) -> int:
        """Return a timestamp that never decreases.

        Pass `may_jump` if no task is leased, to allow a step forward.
        """
        passed_ms = self._clock.monotonic_ms() - self._monotonic_ms
        if passed_ms < ANCHOR_MS:
            return self._stamp_ms + passed_ms
        self._monotonic_ms += passed_ms
        self._stamp_ms += passed_ms
        behind_ms = self._clock.now_ms() - self._stamp_ms
        if may_jump and behind_ms > JUMP_MS:
            self._stamp_ms += behind_ms
        else:
            drift_ms = passed_ms // DRIFT_DIVISOR
            self._stamp_ms += max(-drift_ms, min(behind_ms, drift_ms))
        return self._stamp_ms
