"""Flow control for ConsumeJobs.

A successful write does not mean that the consumer has read the job: gRPC clients buffer a whole HTTP/2
window. Finished jobs are the only evidence of progress, so they decide how far a stream may run ahead.
"""

from collections import deque
from collections.abc import Callable

WINDOW_JOBS_MIN = 40
"""The fewest unfinished jobs that a consumer may hold. StackDuck also sends a new consumer 40 jobs."""
WINDOW_JOBS_MAX = 2_000
RATE_PERIOD_S = 1.0


class JobWindow:
    """Limits a stream's unfinished jobs to WINDOW_JOBS_MIN plus those finished in the last second."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._finished_s: deque[float] = deque(maxlen=WINDOW_JOBS_MAX - WINDOW_JOBS_MIN)

    def record_finished(self) -> None:
        self._finished_s.append(self._now_s())

    def size(self) -> int:
        cutoff_s = self._now_s() - RATE_PERIOD_S
        while self._finished_s and self._finished_s[0] <= cutoff_s:
            self._finished_s.popleft()
        return WINDOW_JOBS_MIN + len(self._finished_s)
