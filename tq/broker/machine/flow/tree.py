"""The keyed queue: a tree that finds the best pending task whose keys are all open.

A task is a leaf below one node per key that it names. A node's rank is that of its best child, or None while
its key is closed, so closing a key hides any number of tasks at once. The best task does not depend on the
order of the keys along a path.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from tq.broker.machine.candidates import FAIR, KEYED
from tq.broker.machine.ready_queue import ORDER_BITS, ReadyQueue, rank_of
from tq.broker.machine.sorted_set import SortedSet

if TYPE_CHECKING:
    from tq.broker.machine.flow.keys import Key
    from tq.broker.machine.records import LiveTask

_ORDER_MASK = (1 << ORDER_BITS) - 1


def not_before(rank: int, turn: int) -> int:
    """Return a task's rank with its fairness turn raised to at least `turn`.

    Its priority stays, and ranks keep their order.
    """
    delay = turn - (rank >> ORDER_BITS & _ORDER_MASK)
    return rank + (delay << ORDER_BITS) if delay > 0 else rank


class Node:
    """A node of a keyed queue, which knows the best task below it.

    best: the child with the lowest rank. No two ranks are equal, since each ends with a task's order.
    others: the other children that have a rank. It is created on demand, because a task with several keys
    leaves a chain of nodes with one child each.
    """

    __slots__ = ("best", "children", "others", "rank")

    def __init__(self) -> None:
        self.rank: int | None = None
        self.children = 0
        self.best: Branch | Leaf | None = None
        self.others: SortedSet[tuple[int, Branch | Leaf]] | None = None

    def set_rank(self, child: Branch | Leaf, rank: int | None) -> None:
        best, others, old = self.best, self.others, child.rank
        child.rank = rank
        if child is best:
            first = None if others is None else others.pop_first()
            best = self.best = None if first is None else first[1]
        elif old is not None and others is not None:
            others.discard((old, child))
        if rank is None:
            return
        if best is None or best.rank is None:
            self.best = child
            return
        if others is None:
            others = self.others = SortedSet()
        if rank < best.rank:
            self.best, child, rank = child, best, best.rank
        others.add((rank, child))


class Root(Node):
    """The root of the tree of one task type's keyed tasks in one queue.

    The tasks that have a fairness key have one root, and the others another.
    """

    __slots__ = ("category", "queue_type", "ready")

    def __init__(self, queue_type: ReadyQueue, is_fair: bool, ready: dict[Root, None]) -> None:
        """Create the root for one task type in one queue.

        ready: the roots that have an eligible task. Each root maintains its own membership.
        """
        super().__init__()
        self.queue_type = queue_type
        self.category = FAIR if is_fair else KEYED
        self.ready = ready

    def next_rank(self) -> int | None:
        return self.rank

    def peek(self) -> LiveTask:
        """Return the best eligible task. One must exist."""
        node = self.best
        while type(node) is Branch:
            node = node.best
        assert isinstance(node, Leaf), "a node with a rank has a child with one"
        return node.task


class Branch(Node):
    __slots__ = ("key", "parent")

    def __init__(self, parent: Node, key: Key) -> None:
        super().__init__()
        self.parent = parent
        self.key = key


class Leaf:
    __slots__ = ("parent", "rank", "task")

    def __init__(self, parent: Node, task: LiveTask) -> None:
        self.rank: int | None = None
        self.parent = parent
        self.task = task


def attach(root: Root, keys: Iterable[Key], task: LiveTask) -> Leaf:
    """Add a pending task to the keyed queue, below one tree node for each of its flow-control keys.

    It is not eligible until `set_visible`.
    """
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
    leaf.parent.set_rank(leaf, rank_of(leaf.task) if is_visible else None)
    refresh(leaf.parent)


def detach(leaf: Leaf) -> Root | None:
    """Remove a task's leaf from the keyed queue, with the branches that become empty.

    Returns the root if that is empty too.
    """
    node = leaf.parent
    node.set_rank(leaf, None)
    node.children -= 1
    while not node.children and isinstance(node, Branch):
        node.parent.set_rank(node, None)
        del node.key.nodes[node.parent]
        node = node.parent
        node.children -= 1
    refresh(node)
    return node if not node.children and isinstance(node, Root) else None


def refresh(node: Node) -> None:
    """Recompute the best task of each node from this one up to the root.

    The sessions that serve the queue are told if there is a better task, or none.
    """
    while isinstance(node, Branch):
        key, best = node.key, node.best
        rank = best.rank if best is not None and key.is_open else None
        if key.turn and rank is not None:
            rank = not_before(rank, key.turn)
        if rank == node.rank:
            return
        parent = node.parent
        if parent.children == 1:
            node.rank, parent.best = rank, None if rank is None else node
        else:
            parent.set_rank(node, rank)
        node = parent
    assert isinstance(node, Root), "every path ends at a root"
    old = node.rank
    node.rank = rank = None if node.best is None else node.best.rank
    if rank is not None and (old is None or rank < old):
        node.ready[node] = None
        for group in node.queue_type.groups:
            group.candidates.offer(node, rank)
            group.wake()
    elif rank is None and old is not None:
        del node.ready[node]
        for group in node.queue_type.groups:
            group.candidates.remove(node)
