"""Extends a task's ordered key over its descendants and its compensations.

Descendants get a key of their own in its place. So they exclude each other, and the holder excludes everyone
else. A task that ends without completing keeps the key until it has wound down.
"""

from collections.abc import Iterator

from tq.broker.machine.flow.keys import CONCURRENCY, declared_keys
from tq.broker.machine.old_data import HELD_ORDERED_KEYS_VERSION
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import ANCESTORS_MAX, Durable, Owner
from tq.messages import WorkflowNode
from tq.model.ids import to_text
from tq.model.task import COMPLETED

KEY_CHARS_KEPT = 200
"""How much of an ordered key is kept, which leaves room for the holder's id in a name."""


def retain_ordered_key(state: MachineState, task: LiveTask) -> None:
    """Let an ended durable task keep its ordered key until its children and compensations have ended.

    Call this before flow control forgets the task.
    """
    if (
        task.state != COMPLETED
        and state.version >= HELD_ORDERED_KEYS_VERSION
        and state.flow.retain_order(task)
    ):
        state.workflows.durable(task.seq).held_key = _ordered_key(task)


def release_ordered_key(state: MachineState, owner: Durable) -> None:
    if owner.held_key is not None:
        state.flow.release_order((CONCURRENCY, *owner.held_key))
        owner.held_key = None


def under_held_keys(
    state: MachineState, caller: Owner, nodes: tuple[WorkflowNode, ...]
) -> tuple[WorkflowNode, ...]:
    holders = dict(_holders(state, caller))
    return tuple([_under(holders, node) for node in nodes]) if holders else nodes


def _holders(state: MachineState, owner: Owner) -> Iterator[tuple[tuple[str, str], bytes]]:
    """Yield the ordered key and the id of this task and of each ancestor that holds one, innermost first."""
    for _ in range(ANCESTORS_MAX):
        if isinstance(owner, Durable):
            task = state.live_tasks.get(owner.task_id)
            if key := owner.held_key or (task and _ordered_key(task)):
                yield key, owner.task_id
        if not owner.parent_seq:
            return
        owner = state.workflows.owner(owner.parent_seq)


def _ordered_key(task: LiveTask) -> tuple[str, str] | None:
    extras = task.extras
    return extras.keys[0].id[1:] if extras and extras.flow and extras.flow.is_ordered else None


def _under(holders: dict[tuple[str, str], bytes], node: WorkflowNode) -> WorkflowNode:
    flow = node.task.flow
    if flow is None or not flow.concurrency:
        return node
    limits = list(flow.concurrency_limits)
    key_ids = [key_id for key_id, _ in declared_keys(flow, "", node.task.task_type)]
    for position, (limit, (_, name, key)) in enumerate(zip(flow.concurrency_limits, key_ids, strict=False)):
        for holder_key, holder_id in reversed(holders.items()):
            if holder_key == (name, key):
                key = f"{limit.key[:KEY_CHARS_KEPT]} under {to_text(holder_id)}".lstrip()
        limits[position] = limit._replace(key=key)
    return node._replace(task=node.task._replace(flow=flow.with_limits(limits, flow.rates)))
