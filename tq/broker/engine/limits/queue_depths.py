"""Counts a queue's waiting tasks at a cost that does not grow with the number of its task types.

The machine counts per kind only, since a count per queue would slow every task even without a limit.
"""

from __future__ import annotations

from collections.abc import Iterable

from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.state import MachineState

SUMMED_KINDS_MAX = 20
"""A queue with more kinds gets a running total."""


class QueueDepths:
    def __init__(self, state: MachineState, counted_states: tuple[int, ...]) -> None:
        self._state = state
        self._counted_states = counted_states
        self._totals: dict[str, int] = {}
        self._parts: dict[ReadyQueue, int] = {}
        """What each kind adds to its queue's total, unless that is 0."""
        self._index = 0

    def of(self, queue: str) -> int:
        kinds = self._state.kinds_by_queue.get(queue, ())
        self.update()
        if queue not in self._totals:
            if len(kinds) <= SUMMED_KINDS_MAX:
                return sum([kind.counts[state] for kind in kinds for state in self._counted_states])
            self._totals[queue] = 0
            self._recount(kinds)
        return self._totals[queue]

    def update(self) -> None:
        """Call after every entry."""
        state = self._state
        if self._totals and self._index != state.index:
            kinds = {task.policy.kind for task in state.touched.values()}
            self._recount(kind for kind in kinds if kind.queue in self._totals)
        self._index = state.index

    def _recount(self, kinds: Iterable[ReadyQueue]) -> None:
        for kind in kinds:
            count = sum([kind.counts[state] for state in self._counted_states])
            self._totals[kind.queue] += count - self._parts.pop(kind, 0)
            if count:
                self._parts[kind] = count
