"""The token bucket behind the rate limits of keys and namespaces."""

import math
from typing import NamedTuple

ROUNDING = 1e-6
"""Tolerance for float error, so that a caller who waits as advised is accepted."""


class Quota(NamedTuple):
    """A caller's limit per second, the requests that would pass now, and the time until a full bucket."""

    limit: float
    remaining: int
    reset_ms: int


class Bucket:
    """A token bucket that limits one caller's rate. Times are milliseconds of the monotonic clock."""

    __slots__ = ("_at_ms", "_burst", "_tokens", "rate_per_s")

    def __init__(self, rate_per_s: float, now_ms: int, burst: int = 0) -> None:
        """Create a token bucket. burst: by default, the tokens of one second."""
        self.rate_per_s = rate_per_s
        self._burst = burst or max(1.0, rate_per_s)
        self._tokens = self._burst
        self._at_ms = now_ms

    def take(self, cost: int, now_ms: int) -> int:
        """Take `cost`, or nothing. Returns 0 when taken, else the milliseconds until it would be."""
        self._fill(now_ms)
        needed = min(float(cost), self._burst)
        if self._tokens >= needed - ROUNDING:
            self._tokens -= cost
            return 0
        return self._wait_ms(needed)

    def quota(self, now_ms: int) -> Quota:
        self._fill(now_ms)
        return Quota(self.rate_per_s, max(0, int(self._tokens + ROUNDING)), self._wait_ms(self._burst))

    def _fill(self, now_ms: int) -> None:
        self._tokens = min(self._burst, self._tokens + (now_ms - self._at_ms) * self.rate_per_s / 1000)
        self._at_ms = now_ms

    def _wait_ms(self, tokens: float) -> int:
        return max(0, math.ceil((tokens - ROUNDING - self._tokens) * 1000 / self.rate_per_s))
