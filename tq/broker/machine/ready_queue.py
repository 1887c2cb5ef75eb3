"""The ready tasks of one queue type (a pair of queue and task type): strict priority, then FIFO.

Each priority has a deque, and a bit mask finds the highest non-empty one. Requeued tasks keep their order and
go in a heap beside the deque, which avoids a search. Deletion is lazy: an entry that is no longer PENDING
stays until it reaches the front or stale entries outnumber the rest. The front of every deque and heap is
always valid.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sized
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Protocol

from tq.broker.machine.candidates import PLAIN, Candidates
from tq.model.task import PENDING, PRIORITY_MAX

if TYPE_CHECKING:
    from tq.broker.machine.flow.tree import Leaf
    from tq.broker.machine.records import LiveTask

STALE_MIN = 1_000
"""The fewest stale entries in a ready queue that make rebuilding it worthwhile."""
ORDER_BITS = 56
"""The number of bits that a task's fairness turn and its FIFO order each take in its rank."""
_PRIORITY_RANKS = [(PRIORITY_MAX - priority) << 2 * ORDER_BITS for priority in range(PRIORITY_MAX + 1)]
_TURN_AND_ORDER = (1 << ORDER_BITS) + 1


def rank_of(task: LiveTask) -> int:
    """Return the number by which pending tasks are sorted, lowest first: priority, fairness turn and order.

    A task's own turn is its order.
    """
    return _PRIORITY_RANKS[task.policy.priority] + task.order * _TURN_AND_ORDER


class Consumers(Protocol):
    """The part of a `ConsumerGroup` of worker sessions that its ready queues use."""

    candidates: Candidates
    slots: int

    @property
    def members(self) -> Sized: ...

    def wake(self) -> None: ...


class ReadyQueue:
    """The ready tasks and task counts of one queue type.

    counts: tasks per state, finished ones included.
    propagated: the dead letters among them that need no review; see `EndedRecord.is_secondary`.
    groups: the consumer groups that serve this queue type.
    buckets: priority -> deque, one per set bit of `mask`.
    requeued: priority -> heap of (order, task).
    keyed: seq -> leaf, for the pending tasks that use flow control. They are not in the buckets.
    """

    __slots__ = (
        "buckets",
        "counts",
        "groups",
        "keyed",
        "mask",
        "number",
        "propagated",
        "queue",
        "requeued",
        "stale",
        "task_type",
    )

    category = PLAIN

    def __init__(self, number: int, queue: str, task_type: str) -> None:
        self.number = number
        self.queue = queue
        self.task_type = task_type
        self.counts = [0] * 10
        self.propagated = 0
        self.buckets: dict[int, deque[LiveTask]] = {}
        self.requeued: dict[int, list[tuple[int, LiveTask]]] = {}
        self.keyed: dict[int, Leaf] = {}
        self.mask = 0
        self.stale = 0
        self.groups: list[Consumers] = []

    @property
    def queue_type(self) -> ReadyQueue:
        """This object itself, so that it can act as the `Source` of its tasks without flow control."""
        return self

    def append(self, task: LiveTask, priority: int) -> None:
        """Put a task that has just become ready at the end of its priority."""
        bit = 1 << priority
        if self.mask & bit:
            self.buckets[priority].append(task)
            return
        self.buckets[priority] = deque((task,))
        self._open(bit)

    def requeue(self, task: LiveTask, priority: int) -> None:
        """Insert a task at the position given by its existing order."""
        heappush(self.requeued.setdefault(priority, []), (task.order, task))
        bit = 1 << priority
        if not self.mask & bit:
            self.buckets[priority] = deque()
            self._open(bit)
        elif self.peek() is task:
            self._notify_ready()

    def peek(self) -> LiveTask:
        """Return the next task. The queue must not be empty."""
        priority = self.mask.bit_length() - 1
        bucket = self.buckets[priority]
        if self.requeued:
            heap = self.requeued.get(priority)
            if heap and (not bucket or heap[0][0] < bucket[0].order):
                return heap[0][1]
        return bucket[0]

    def pop(self) -> LiveTask:
        """Remove and return the task to run next. The queue type must not be empty."""
        if self.requeued:
            return self._pop_merged()
        priority = self.mask.bit_length() - 1
        bucket = self.buckets[priority]
        task = bucket.popleft()
        if not bucket or bucket[0].state != PENDING:
            self._clean(priority)
        return task

    def discard(self, task: LiveTask, priority: int) -> None:
        """Lazily remove a task. The caller has already changed its state from PENDING."""
        self.stale += 1
        bucket = self.buckets[priority]
        if self.requeued or bucket[0] is task:
            self._clean(priority)
        if self.stale > STALE_MIN and self.stale > self.counts[PENDING] - len(self.keyed):
            self._rebuild()

    def next_rank(self) -> int:
        """Return the rank of the next task. The queue must not be empty."""
        return rank_of(self.peek() if self.requeued else self.buckets[self.mask.bit_length() - 1][0])

    def _pop_merged(self) -> LiveTask:
        task = self.peek()
        priority = task.policy.priority
        bucket = self.buckets[priority]
        if bucket and bucket[0] is task:
            bucket.popleft()
        else:
            heappop(self.requeued[priority])
        self._clean(priority)
        return task

    def _clean(self, priority: int) -> None:
        """Drop stale entries from the front of a priority, and remove the priority if it is empty."""
        bucket = self.buckets[priority]
        while bucket and bucket[0].state != PENDING:
            bucket.popleft()
            self.stale -= 1
        heap = self.requeued.get(priority)
        if heap is not None:
            while heap and heap[0][1].state != PENDING:
                heappop(heap)
                self.stale -= 1
            if heap:
                return
            del self.requeued[priority]
        if not bucket:
            del self.buckets[priority]
            self.mask &= ~(1 << priority)
            if not self.mask:
                self._notify_empty()

    def _rebuild(self) -> None:
        for priority, bucket in self.buckets.items():
            self.buckets[priority] = deque(task for task in bucket if task.state == PENDING)
        for heap in self.requeued.values():
            heap[:] = [entry for entry in heap if entry[1].state == PENDING]
            heapify(heap)
        self.stale = 0

    def _open(self, bit: int) -> None:
        is_best = bit > self.mask
        self.mask |= bit
        if is_best:
            self._notify_ready()

    def _notify_ready(self) -> None:
        """Notify the groups that this queue became non-empty or has a better first task."""
        rank = self.next_rank()
        for group in self.groups:
            group.candidates.offer(self, rank)
            group.wake()

    def _notify_empty(self) -> None:
        for group in self.groups:
            group.candidates.remove(self)
