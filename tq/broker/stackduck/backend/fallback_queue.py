"""Jobs that are in PostgreSQL but that Redis could not take, because it was down or full."""

import heapq
from collections.abc import Iterable
from itertools import islice
from typing import TypeAlias

from tq.broker.stackduck.model.stored import StoredJob, score_of
from tq.broker.stackduck.stores.batching import PAGE, weight_of

JOBS_MAX = 100_000
"""The most jobs in memory.

Further jobs stay only in PostgreSQL, and are requeued as orphans once Redis recovers.
"""

_Entry: TypeAlias = tuple[float, int, bytes]
"""Score, sequence number and job id."""


class FallbackQueue:
    """One priority heap per job type, visible only to this broker. Discarded jobs leave the heaps lazily."""

    def __init__(self) -> None:
        self._heaps: dict[str, list[_Entry]] = {}
        self._jobs: dict[bytes, tuple[_Entry, StoredJob]] = {}
        self._sequence = 0

    def __len__(self) -> int:
        return len(self._jobs)

    def add(self, jobs: Iterable[StoredJob], now_us: int) -> None:
        """Queue jobs. A job that is already here is replaced."""
        for job in jobs:
            if len(self._jobs) >= JOBS_MAX:
                continue
            self._sequence += 1
            entry = score_of(job, now_us), self._sequence, job.job_id
            self._jobs[job.job_id] = entry, job
            heapq.heappush(self._heaps.setdefault(job.job_type, []), entry)

    def discard(self, ids: Iterable[bytes]) -> None:
        for job_id in ids:
            self._jobs.pop(job_id, None)
        if sum(map(len, self._heaps.values())) > 2 * len(self._jobs):
            self._heaps = {}
            for entry, job in self._jobs.values():
                heapq.heappush(self._heaps.setdefault(job.job_type, []), entry)

    def rotate(self, limit: int) -> list[bytes]:
        """Return up to `limit` ids. Successive calls go through all jobs."""
        ids = list(islice(self._jobs, limit))
        for job_id in ids:
            self._jobs[job_id] = self._jobs.pop(job_id)
        return ids

    def take(self, job_types: Iterable[str], limit: int, now_us: int) -> list[StoredJob]:
        """Remove up to `limit` due jobs, by priority."""
        heaps = [heap for job_type in job_types if (heap := self._heaps.get(job_type))]
        found: list[StoredJob] = []
        while len(found) < limit:
            due = [heap for heap in heaps if heap and heap[0][0] <= now_us / 1_000_000]
            if not due:
                break
            if (job := self._pop(min(due))) is not None:
                found.append(job)
        return found

    def drain(self) -> list[StoredJob]:
        """Remove one batch, to be moved to Redis."""
        found: list[StoredJob] = []
        left = PAGE
        for job_type in list(self._heaps):
            heap = self._heaps[job_type]
            while heap and left > 0:
                if (job := self._pop(heap)) is not None:
                    found.append(job)
                    left -= weight_of(job)
            if not heap:
                del self._heaps[job_type]
        return found

    def _pop(self, heap: list[_Entry]) -> StoredJob | None:
        """Remove the first entry, and return its job unless that was discarded or replaced."""
        entry = heapq.heappop(heap)
        current = self._jobs.get(entry[2])
        return self._jobs.pop(entry[2])[1] if current is not None and current[0] is entry else None
