"""The index by which a group of worker sessions finds the queues that have a task for it.

Each category of source has a tree of heaps: the top, a node for each capped task type, a node for each queue,
and then the sources. A pause or a closed cap hides a whole node. A parent lists a child under a lower bound
of its rank and corrects that on reading, so a lease need not notify the other groups. The best source does
not depend on the shape of the tree, which may differ after a restore.
"""

from __future__ import annotations

from collections.abc import Container
from heapq import heapify, heappop, heappush, heapreplace
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Protocol, TypeAlias

from tq.broker.machine.flow.keys import QUEUE, TYPE

if TYPE_CHECKING:
    from tq.broker.machine.ready_queue import ReadyQueue
    from tq.broker.machine.records import LiveTask

PLAIN, KEYED, FAIR = range(3)
"""The categories of pending tasks: without flow control, with limits only, and with a fairness key."""
ENTRIES_SPARE = 64
"""How many stale entries a heap may have, beyond two per child, before it is rebuilt."""

Target: TypeAlias = tuple[str, str]
"""What an override applies to: (QUEUE or TYPE, name)."""


class Source(Protocol):
    """The pending tasks of one queue, task type and category, at least one of which is eligible to start."""

    @property
    def queue_type(self) -> ReadyQueue: ...

    @property
    def category(self) -> int: ...

    def next_rank(self) -> int | None: ...

    def peek(self) -> LiveTask: ...


_Entry: TypeAlias = "tuple[int, int, _Node | Source]"
"""An entry of the heap: a lower bound of the child's rank, a tie-breaker, and the child."""


class _Node:
    """A node of the index, which keeps its children in a heap by rank.

    entries: the current entry of each listed child. Any other in the heap is stale.
    """

    __slots__ = ("closed", "entries", "heap", "parent", "target")

    def __init__(self, parent: _Node | None, target: Target | None, closed: Container[Target]) -> None:
        self.parent = parent
        self.target = target
        self.closed = closed
        self.entries: dict[_Node | Source, _Entry] = {}
        self.heap: list[_Entry] = []

    def offer(self, child: _Node | Source, rank: int) -> None:
        """Add a child to the heap, or record that its best task may now rank as early as `rank`."""
        entry = self.entries.get(child)
        if entry is None or rank < entry[0]:
            entry = self.entries[child] = rank, id(child), child
            heappush(self.heap, entry)
            self._compact()
            if self.parent is not None:
                self.parent.offer(self, rank)

    def remove(self, child: Source) -> None:
        del self.entries[child]
        if self.entries:
            self._compact()
        else:
            self.heap.clear()

    def _compact(self) -> None:
        if len(self.heap) > 2 * len(self.entries) + ENTRIES_SPARE:
            self.heap[:] = self.entries.values()
            heapify(self.heap)

    def next_rank(self) -> int | None:
        """Return the rank of this node's best eligible task, or None if it has none.

        That task's child moves to the front of the heap.
        """
        if self.closed and self.target in self.closed:
            return None
        heap, entries = self.heap, self.entries
        while heap:
            bound, tie, child = entry = heap[0]
            if entries.get(child) is not entry:
                heappop(heap)
                continue
            rank = child.next_rank()
            if rank is None:
                heappop(heap)
                del entries[child]
                continue
            if rank != bound:
                entry = entries[child] = rank, tie, child
                heapreplace(heap, entry)
            if heap[0] is entry:
                return rank
        return None

    def best(self) -> Source | None:
        if self.next_rank() is None:
            return None
        child = self.heap[0][2]
        while isinstance(child, _Node):
            child = child.heap[0][2]
        return child


class SomeSources:
    """A subset of the task sources in a `Candidates`, which answers the same queries."""

    def __init__(self, sources: list[Source]) -> None:
        self._sources = sorted(sources, key=lambda each: (each.category, each.next_rank()))

    def best_of_each(self) -> list[Source]:
        return [next(sources) for _, sources in groupby(self._sources, key=attrgetter("category"))]

    def best_of_queue(self, queue: str) -> list[Source]:
        return [each for each in self._sources if each.queue_type.queue == queue]


class Candidates:
    """Finds the best pending task for one group of worker sessions, among the queues that it serves.

    sources: each `Source` of tasks, with the node that lists it.
    """

    __slots__ = ("_caps", "_closed", "_nodes", "_tops", "sources")

    def __init__(self, caps: Container[Target], closed: Container[Target]) -> None:
        """Create an empty index.

        caps: the queues and task types that have a limit as a whole.
        closed: those that may start no task now. The caller updates both.
        """
        self._caps = caps
        self._closed = closed
        self._tops = [_Node(None, None, closed) for _ in (PLAIN, KEYED, FAIR)]
        self._nodes: dict[Target, dict[_Node, _Node]] = {}
        """The nodes of each queue or limited task type, by their parent."""
        self.sources: dict[Source, _Node] = {}

    def offer(self, source: Source, rank: int) -> None:
        """Record that a source has an eligible task, or a better one than before."""
        node = self.sources.get(source)
        if node is None:
            queue_type, node = source.queue_type, self._tops[source.category]
            if self._caps and (TYPE, queue_type.task_type) in self._caps:
                node = self._child(node, (TYPE, queue_type.task_type))
            node = self.sources[source] = self._child(node, (QUEUE, queue_type.queue))
        node.offer(source, rank)

    def remove(self, source: Source) -> None:
        self.sources.pop(source).remove(source)

    def reopen(self, target: Target) -> bool:
        """Make a queue or task type eligible again after a pause or limit.

        Return whether it may have a task.
        """
        found = False
        for parent, node in self._nodes.get(target, {}).items():
            if node.heap:
                parent.offer(node, node.heap[0][0])
                found = True
        return found

    def best(self, category: int) -> Source | None:
        """Return the source of the category's best eligible task."""
        node = self._tops[category]
        if not self._closed:
            if len(self.sources) == 1:
                (only,) = self.sources
                return only if only.category == category else None
            if len(node.entries) == 1 and not self._caps:
                (node,) = node.entries  # type: ignore[assignment]  # one queue, so the top decides nothing
        while (source := node.best()) is not None and self._caps and self._move(source):
            pass
        return source

    def best_of_each(self) -> list[Source]:
        """Return the best source of each category that has an eligible task."""
        if len(self.sources) == 1 and not self._closed:
            return list(self.sources)
        return [one for category, top in enumerate(self._tops) if top.heap and (one := self.best(category))]

    def best_of_queue(self, queue: str) -> list[Source]:
        """Return some of a queue's eligible sources, among them the best of each category."""
        while True:
            nodes = self._nodes.get((QUEUE, queue), {}).items()
            found = [one for top, node in nodes if top.target not in self._closed and (one := node.best())]
            if not self._caps or not any(map(self._move, found)):
                return found

    def eligible(self) -> list[Source]:
        """Return every source that no pause or limit on its queue or type hides.

        The cost grows with their number.
        """
        closed = self._closed
        return [
            each
            for each in self.sources
            if (QUEUE, each.queue_type.queue) not in closed
            and (TYPE, each.queue_type.task_type) not in closed
            and each.next_rank() is not None
        ]

    def _child(self, parent: _Node, target: Target) -> _Node:
        nodes = self._nodes.setdefault(target, {})
        if parent not in nodes:
            nodes[parent] = _Node(parent, target, self._closed)
        return nodes[parent]

    def _move(self, source: Source) -> bool:
        """Move a source below its task type's node, if that type has got a limit since.

        Return whether it moved.
        """
        node, target = self.sources[source], (TYPE, source.queue_type.task_type)
        if target not in self._caps or node.parent not in self._tops:
            return False
        rank = node.entries[source][0]
        self.remove(source)
        self.offer(source, rank)
        return True
