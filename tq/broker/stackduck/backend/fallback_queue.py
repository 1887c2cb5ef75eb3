"""The in-memory queue for jobs submitted during a Redis outage. All of them are also in PostgreSQL."""

from __future__ import annotations

import heapq
from collections.abc import Iterable

from tq.broker.stackduck.model.stored import StoredJob, score_of
from tq.broker.stackduck.stores.batching import PAGE, weight_of

JOBS_MAX = 100_000
"""Further jobs stay only in PostgreSQL, and are requeued as orphans once Redis recovers."""


class FallbackQueue:
    """One priority heap per job type, visible only to this broker."""

    def __init__(self) -> None:
        self._heaps: dict[str, list[tuple[float, int, StoredJob]]] = {}
        self._sequence = 0
        self._count = 0
        self.overflowed = 0

    def __len__(self) -> int:
        return self._count

    def add(self, jobs: Iterable[StoredJob], now_us: int) -> None:
        for job in jobs:
            if self._count >= JOBS_MAX:
                self.overflowed += 1
                continue
            self._sequence += 1
            self._count += 1
            heap = self._heaps.setdefault(job.job_type, [])
            heapq.heappush(heap, (score_of(job, now_us), self._sequence, job))

    def take(self, job_types: Iterable[str], limit: int, now_us: int) -> list[StoredJob]:
        """Remove up to `limit` due jobs, by priority."""
        heaps = [heap for job_type in job_types if (heap := self._heaps.get(job_type))]
        found: list[StoredJob] = []
        while len(found) < limit:
            due = [heap for heap in heaps if heap and heap[0][0] <= now_us / 1_000_000]
            if not due:
                break
            found.append(heapq.heappop(min(due))[2])
        self._count -= len(found)
        return found

    def drain(self) -> list[StoredJob]:
        """Remove one batch, to be moved to Redis."""
        found: list[StoredJob] = []
        left = PAGE
        for job_type in list(self._heaps):
            heap = self._heaps[job_type]
            while heap and left > 0:
                found.append(heapq.heappop(heap)[2])
                left -= weight_of(found[-1])
            if not heap:
                del self._heaps[job_type]
        self._count -= len(found)
        return found
