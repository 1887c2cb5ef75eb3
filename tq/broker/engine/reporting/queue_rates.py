"""The rates at which tasks enter and leave each queue, from samples of `TaskCounters`."""

from collections import deque
from typing import NamedTuple

from tq.broker.engine.reporting.counters import QUEUE_TYPES_ON_DEMAND_MAX, TaskCounters
from tq.broker.machine.finalize import MINUTE_MS
from tq.broker.machine.state import MachineState

SAMPLE_MS = 5_000
SAMPLES_MAX = MINUTE_MS // SAMPLE_MS + 1
SAMPLED_MS_MIN = 2 * SAMPLE_MS
"""The shortest window for which a rate is reported."""


class _Sample(NamedTuple):
    at_ms: int
    queues: dict[str, tuple[int, int]]
    """How many tasks each queue has had submitted and finished since the broker started."""


class QueueRates:
    def __init__(self, state: MachineState, counters: TaskCounters) -> None:
        self._state = state
        self._counters = counters
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)

    def sample(self, now_ms: int) -> None:
        """Take a sample if one is due. Call after `TaskCounters.finish_replay`, then every second."""
        if not self._samples or now_ms - self._samples[-1].at_ms >= SAMPLE_MS:
            has_many = len(self._state.queue_types) > QUEUE_TYPES_ON_DEMAND_MAX
            self._samples.append(_Sample(now_ms, {} if has_many else self._counters.by_queue()))

    def rates(self) -> dict[str, tuple[int, int]]:
        """Return queue -> (submitted, finished) per minute, extrapolated during the first minute."""
        oldest, latest = self._samples[0], self._samples[-1]
        passed_ms = latest.at_ms - oldest.at_ms
        if passed_ms < SAMPLED_MS_MIN:
            return {}
        found = {}
        for queue, (submitted, ended) in latest.queues.items():
            submitted_before, ended_before = oldest.queues.get(queue, (0, 0))
            found[queue] = (
                _per_minute(submitted - submitted_before, passed_ms),
                _per_minute(ended - ended_before, passed_ms),
            )
        return found


def _per_minute(count: int, passed_ms: int) -> int:
    return round(max(count, 0) * MINUTE_MS / passed_ms)
