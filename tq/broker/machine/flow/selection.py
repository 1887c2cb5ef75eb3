"""Chooses a session's next task when keyed queues, caps, type limits or a choice of queue are involved."""

from heapq import heapify, heappop, heapreplace

from tq.broker.machine.candidates import FAIR, Candidates, SomeSources, Source
from tq.broker.machine.flow.tree import not_before
from tq.broker.machine.old_data import LAZY_ROTATION_VERSION
from tq.broker.machine.outliers.placement import Placement
from tq.broker.machine.sessions import ConsumerGroup, Session
from tq.broker.machine.state import MachineState
from tq.messages import QueueOrder


def has_work(group: ConsumerGroup) -> bool:
    """Whether a group of worker sessions has an eligible task, which it could lease given a free slot."""
    return bool(group.candidates.sources and group.candidates.best_of_each())


class Selector:
    """Chooses the tasks to lease to a group of sessions during one log entry. Call `close` at the end."""

    def __init__(
        self, state: MachineState, group: ConsumerGroup, placement: Placement | None, mode: int
    ) -> None:
        self._state = state
        self._placement = placement
        self._mode = mode
        self._group = group
        self.full = 0
        """A bit mask of the group's sessions, by position, for which `choose` has found no task."""
        self._rotations: dict[Session, _Rotation] = {}
        self._queues: list[str] = []
        self._has_fair = False
        self._top_priority = -1
        self._top_queues: set[str] = set()
        """The queues that had a task of `_top_priority` when they were listed."""
        self._position = 0
        """The index of the chosen queue in its session's list of queues."""

    def choose(self, session: Session) -> Source | None:
        """Return the source of the session's next task. If there is none, mark the session in `full`."""
        candidates = self._group.candidates
        source = self._choose_among(candidates, session)
        if source is None:
            self.full = -1
        elif (session.type_limits or self._placement) and self._excludes(session, source):
            others = [each for each in candidates.eligible() if not self._excludes(session, each)]
            self._top_priority = -1  # `_top_queues` is shared with sessions that have other limits
            source = self._choose_among(SomeSources(others), session) if others else None
            self._top_priority = -1
            self.full |= (source is None) << session.position
        return source

    def _excludes(self, session: Session, source: Source) -> bool:
        if session.type_limits and session.is_full_of(source.queue_type.task_type, self._state.live_tasks):
            return True
        return self._placement is not None and self._placement.refuses(session, source.peek(), self._mode)

    def _choose_among(self, candidates: Candidates | SomeSources, session: Session) -> Source | None:
        """Pick a queue, and then a task by priority and turn. Tasks without a fairness key share one turn."""
        sources = candidates.best_of_each()
        if not sources:
            return None
        self._has_fair = sources[-1].category == FAIR
        if session.weights:
            sources = self._choose_queue(candidates, session)
        elif session.queue_order:
            sources = self._next_in_order(candidates, session, _priority_of(sources))
        if len(sources) == 1:
            return sources[0]
        return min(sources, key=lambda source: _rank(source, session.shared_turn))

    def record(self, session: Session, chosen: Source) -> None:
        """Advance the session's fairness turn and queue rotation, once the chosen task has left its queue."""
        state = self._state
        if self._has_fair and chosen.category != FAIR:
            session.shared_turn = state.next_sequence()
            state.changed_sessions[session.session_id] = session
        if session.weights:
            has_more = bool(self._group.candidates.best_of_queue(chosen.queue_type.queue))
            if self._rotations[session].advance(has_more=has_more):
                state.changed_sessions[session.session_id] = session
        elif session.queue_order == QueueOrder.IN_TURN and session.next_queue != self._position + 1:
            session.next_queue = self._position + 1
            state.changed_sessions[session.session_id] = session

    def close(self) -> None:
        for rotation in self._rotations.values():
            rotation.store()
        self._rotations.clear()

    def _choose_queue(self, candidates: Candidates | SomeSources, session: Session) -> list[Source]:
        """Return the task sources of the next queue by weight. Some queue must have an eligible task."""
        must_list = not self._queues or self._state.version < LAZY_ROTATION_VERSION
        while True:
            if must_list:
                self.close()
                self._queues = list(filter(self._group.candidates.best_of_queue, session.queues))
            if session not in self._rotations:
                self._rotations[session] = _Rotation(session, self._queues)
            rotation = self._rotations[session]
            while (queue := rotation.next_queue()) is not None:
                if sources := candidates.best_of_queue(queue):
                    return sources
                rotation.drop()
            must_list = True  # a task that expired has freed a key for another queue

    def _next_in_order(
        self, candidates: Candidates | SomeSources, session: Session, priority: int
    ) -> list[Source]:
        """Return the task sources of the session's next queue that has a task of the highest priority."""
        queues = session.queues
        best_of_queue = candidates.best_of_queue
        first = session.next_queue if session.queue_order == QueueOrder.IN_TURN else 0
        must_list = priority != self._top_priority
        while True:
            if must_list:
                self._top_priority = priority
                self._top_queues = {each for each in queues if _priority_of(best_of_queue(each)) == priority}
            for offset in range(len(queues)):
                self._position = (first + offset) % len(queues)
                if (queue := queues[self._position]) in self._top_queues:
                    if _priority_of(sources := best_of_queue(queue)) == priority:
                        return sources
                    self._top_queues.remove(queue)
            must_list = True  # a task that expired has freed a key for another queue


def _priority_of(sources: list[Source]) -> int:
    return max([source.peek().policy.priority for source in sources], default=-1)


def _rank(source: Source, shared_turn: int) -> int:
    rank = source.next_rank() or 0
    return rank if source.category == FAIR else not_before(rank, shared_turn)


class _Rotation:
    """Picks queues by smooth weighted round robin.

    A step adds each queue's weight to its balance, and serves the highest.

    Queues of equal weight keep their order from step to step, so each weight has a heap of
    (weight * steps - balance, queue), and a step costs one comparison per distinct weight.
    """

    def __init__(self, session: Session, queues: list[str]) -> None:
        self._balances = balances = session.balances
        self._heaps: dict[int, list[tuple[int, str]]] = {}
        self._count = len(queues)
        self._steps = self._total = self._next_weight = 0
        for queue in queues:
            weight = session.weights.get(queue, 1)
            self._heaps.setdefault(weight, []).append((-balances.get(queue, 0), queue))
            self._total += weight
        for heap in self._heaps.values():
            heapify(heap)

    def next_queue(self) -> str | None:
        if not self._count:
            return None
        steps = self._steps + 1
        _, queue, self._next_weight = min(
            (heap[0][0] - weight * steps, heap[0][1], weight) for weight, heap in self._heaps.items() if heap
        )
        return queue

    def advance(self, *, has_more: bool) -> bool:
        """Count a task for the next queue.

        Return whether other queues competed; if not, no balance changes.
        """
        is_contested = self._count > 1
        heap = self._heaps[self._next_weight]
        debt, queue = heap[0]
        if is_contested:
            self._steps += 1
            debt += self._total
        if has_more:
            heapreplace(heap, (debt, queue))
        else:
            heap[0] = debt, queue
            self.drop()
        return is_contested

    def drop(self) -> None:
        """Remove from the rotation the queue whose turn it is, because it has no eligible task."""
        weight = self._next_weight
        debt, queue = heappop(self._heaps[weight])
        self._count -= 1
        self._total -= weight
        if self._steps:
            self._balances[queue] = weight * self._steps - debt

    def store(self) -> None:
        """Write the queues' round-robin balances back to the session."""
        if self._steps:
            for weight, heap in self._heaps.items():
                self._balances.update((queue, weight * self._steps - debt) for debt, queue in heap)
