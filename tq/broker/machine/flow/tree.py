"""The keyed queue: a tree of heaps that finds the best pending task whose keys are all open.

A task is a leaf below one node per key that it names. A node's rank is that of its best child, or None while
its key is closed, so closing a key hides any number of tasks at once. The best task does not depend on the
order of the keys along a path. Deletion is lazy: a heap entry is stale if its child's rank has changed.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heapify, heappop, heappush, heapreplace
from typing import TYPE_CHECKING

from tq.broker.machine.ready_queue import ORDER_BITS, ReadyQueue
from tq.task import PRIORITY_MAX

if TYPE_CHECKING:
    from tq.broker.machine.flow.keys import Key
    from tq.broker.machine.records import LiveTask

ENTRIES_SPARE = 4
"""Slack in a heap, beyond two entries per child, before it is rebuilt."""
_ORDER_MASK = (1 << ORDER_BITS) - 1


def rank_of(task: LiveTask) -> int:
    """Pack (priority, turn, order) so that the lowest goes first. A task's own turn is its order."""
    return ((PRIORITY_MAX - task.policy.priority) << ORDER_BITS | task.order) << ORDER_BITS | task.order


def not_before(rank: int, turn: int) -> int:
    """Move a rank back to `turn` within its priority. This preserves the order of ranks."""
    delay = turn - (rank >> ORDER_BITS & _ORDER_MASK)
    return rank + (delay << ORDER_BITS) if delay > 0 else rank


class _Ranked:
    __slots__ = ("rank",)

    rank: int | None

    def __lt__(self, other: _Ranked) -> bool:
        """Break heap ties, which involve a stale or duplicate entry."""
        return False


class Node(_Ranked):
    __slots__ = ("children", "heap")

    def __init__(self) -> None:
        self.rank = None
        self.children = 0
        self.heap: list[tuple[int, Branch | Leaf]] = []

    def push(self, rank: int, child: Branch | Leaf) -> None:
        heap = self.heap
        if heap and heap[0][1] is child:
            # The usual case after a start: one sift both drops the stale entry and adds the new one.
            heapreplace(heap, (rank, child))
            return
        heappush(heap, (rank, child))
        if len(self.heap) > 2 * self.children + ENTRIES_SPARE:
            self.heap = list(dict.fromkeys(entry for entry in self.heap if entry[1].rank == entry[0]))
            heapify(self.heap)

    def best_rank(self) -> int | None:
        heap = self.heap
        while heap:
            rank, child = heap[0]
            if child.rank == rank:
                return rank
            heappop(heap)
        return None


class Root(Node):
    """The tasks of one kind that have a fairness key, or those that have none."""

    __slots__ = ("is_fair", "kind", "ready")

    def __init__(self, kind: ReadyQueue, is_fair: bool, ready: dict[Root, None]) -> None:
        """ready: the roots that have an eligible task. Each root maintains its own membership."""
        super().__init__()
        self.kind = kind
        self.is_fair = is_fair
        self.ready = ready

    def peek(self) -> LiveTask:
        """Return the best eligible task. One must exist."""
        child = self.heap[0][1]
        while isinstance(child, Branch):
            child = child.heap[0][1]
        return child.task


class Branch(Node):
    __slots__ = ("key", "parent")

    def __init__(self, parent: Node, key: Key) -> None:
        super().__init__()
        self.parent = parent
        self.key = key


class Leaf(_Ranked):
    __slots__ = ("parent", "task")

    def __init__(self, parent: Node, task: LiveTask) -> None:
        self.rank = None
        self.parent = parent
        self.task = task


def attach(root: Root, keys: Iterable[Key], task: LiveTask) -> Leaf:
    """Add a hidden leaf below these keys."""
    node: Node = root
    for key in keys:
        child = key.nodes.get(node)
        if child is None:
            child = key.nodes[node] = Branch(node, key)
            node.children += 1
        node = child
    node.children += 1
    return Leaf(node, task)


def set_visible(leaf: Leaf, is_visible: bool) -> None:
    leaf.rank = rank_of(leaf.task) if is_visible else None
    if leaf.rank is not None:
        leaf.parent.push(leaf.rank, leaf)
    refresh(leaf.parent)


def detach(leaf: Leaf) -> Root | None:
    """Remove a leaf and the branches that it leaves empty. Returns the root if that is empty too."""
    leaf.rank = None
    node = leaf.parent
    node.children -= 1
    while not node.children and isinstance(node, Branch):
        node.rank = None
        del node.key.nodes[node.parent]
        node = node.parent
        node.children -= 1
    refresh(node)
    return node if not node.children and isinstance(node, Root) else None


def refresh(node: Node) -> None:
    """Recompute ranks from a node upwards, and wake the kind's groups if it gains an eligible task."""
    while isinstance(node, Branch):
        key = node.key
        rank = node.best_rank() if key.is_open else None
        if rank is not None and key.turn:
            rank = not_before(rank, key.turn)
        if rank == node.rank:
            return
        node.rank = rank
        if rank is not None:
            node.parent.push(rank, node)
        node = node.parent
    assert isinstance(node, Root), "every path ends at a root"
    node.rank = node.best_rank()
    if node.rank is None:
        node.ready.pop(node, None)
    elif node not in node.ready:
        node.ready[node] = None
        node.kind.wake_groups()
