"""A mergeable histogram of durations, whose percentiles are within 5 % of the exact ones.

Each bucket is a tenth wider than the one before, as in DDSketch. Saved rows hold bucket numbers, so the
buckets must never change.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import add

UNKNOWN = -1
_COVERED_MS = 2**40
"""The longest duration with a bucket of its own, 35 years. Anything longer shares the last."""


def _floors_ms() -> Iterator[int]:
    ms = 0
    while ms < _COVERED_MS:
        yield ms
        ms += max(ms // 10, 1)


_FLOORS_MS = tuple(_floors_ms())
"""The shortest duration in each bucket. Up to 20 ms, every millisecond has its own."""


class Durations:
    """A histogram of durations that can be merged with another.

    Only the buckets from that of `min_ms` to that of `max_ms` are kept.
    """

    __slots__ = ("_counts", "max_ms", "min_ms", "total_ms")

    def __init__(
        self, min_ms: int = 0, max_ms: int = 0, total_ms: int = 0, counts: Sequence[int] = ()
    ) -> None:
        self.min_ms = min_ms
        self.max_ms = max_ms
        self.total_ms = total_ms
        self._counts = list(counts)

    def __bool__(self) -> bool:
        return bool(self._counts)

    def record(self) -> tuple[int, int, int, list[int]]:
        """Return the constructor arguments that rebuild this histogram, for storing it."""
        return self.min_ms, self.max_ms, self.total_ms, self._counts

    def observe(self, ms: int, count: int = 1) -> None:
        if not self._counts or not self.min_ms <= ms <= self.max_ms:
            self._widen(ms, ms)
        self._counts[_bucket(ms) - _bucket(self.min_ms)] += count
        self.total_ms += ms * count

    def merge(self, other: Durations) -> None:
        if not other:
            return
        self._widen(other.min_ms, other.max_ms)
        start = _bucket(other.min_ms) - _bucket(self.min_ms)
        span = slice(start, start + len(other._counts))
        self._counts[span] = map(add, self._counts[span], other._counts)
        self.total_ms += other.total_ms

    def mean_ms(self) -> int:
        return round(self.total_ms / sum(self._counts)) if self._counts else UNKNOWN

    def percentile_ms(self, percent: int) -> int:
        """Estimate the nearest-rank percentile, between `min_ms` and `max_ms`; UNKNOWN if there is none."""
        if not self._counts:
            return UNKNOWN
        ranks = list(accumulate(self._counts))
        rank = -(-ranks[-1] * percent // 100)
        if rank <= 1:
            return self.min_ms
        if rank == ranks[-1]:
            return self.max_ms
        bucket = _bucket(self.min_ms) + bisect_left(ranks, rank)
        low = max(_FLOORS_MS[bucket], self.min_ms)
        high = self.max_ms if bucket == _bucket(self.max_ms) else _FLOORS_MS[bucket + 1] - 1
        return (low + high) // 2

    def _widen(self, min_ms: int, max_ms: int) -> None:
        if self._counts:
            min_ms, max_ms = min(min_ms, self.min_ms), max(max_ms, self.max_ms)
            self._counts[:0] = [0] * (_bucket(self.min_ms) - _bucket(min_ms))
        self._counts += [0] * (_bucket(max_ms) - _bucket(min_ms) + 1 - len(self._counts))
        self.min_ms, self.max_ms = min_ms, max_ms


def _bucket(ms: int) -> int:
    return bisect_right(_FLOORS_MS, ms) - 1
