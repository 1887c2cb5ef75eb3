"""Counts a queue's waiting tasks at a cost that does not grow with the number of its task types.

The machine counts per queue type only, since a count per queue would slow every task even without a limit.
"""

from collections.abc import Iterable

from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.state import MachineState

SUMMED_QUEUE_TYPES_MAX = 20
"""The most task types of a queue whose counts are summed on demand. With more, a running total is kept."""


class QueueDepths:
    def __init__(self, state: MachineState, counted_states: tuple[int, ...]) -> None:
        self._state = state
        self._counted_states = counted_states
        self._totals: dict[str, int] = {}
        self._parts: dict[ReadyQueue, int] = {}
        """What each task type adds to its queue's running total of waiting tasks, unless that is 0."""
        self._index = 0

    def of(self, queue: str) -> int:
        queue_types = self._state.queue_types_by_queue.get(queue, ())
        self.update()
        if queue not in self._totals:
            if len(queue_types) <= SUMMED_QUEUE_TYPES_MAX:
                return sum([each.counts[state] for each in queue_types for state in self._counted_states])
            self._totals[queue] = 0
            self._recount(queue_types)
        return self._totals[queue]

    def update(self) -> None:
        """Bring the depths up to date. Call after every entry."""
        state = self._state
        if self._totals and self._index != state.index:
            queue_types = {task.policy.queue_type for task in state.touched.values()}
            queue_types.update(state.changed_counts.values())  # a task may have moved out of one
            self._recount(queue_type for queue_type in queue_types if queue_type.queue in self._totals)
        self._index = state.index

    def _recount(self, queue_types: Iterable[ReadyQueue]) -> None:
        for queue_type in queue_types:
            count = sum([queue_type.counts[state] for state in self._counted_states])
            self._totals[queue_type.queue] += count - self._parts.pop(queue_type, 0)
            if count:
                self._parts[queue_type] = count
