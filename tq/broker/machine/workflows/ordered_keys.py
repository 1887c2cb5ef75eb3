"""Lets the descendants of a task run under the ordered key that it holds while it waits for them.

They get a key of their own in its place. So they exclude each other, and the holder excludes everyone else.
"""

from __future__ import annotations

from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.owners import live_lineage
from tq.ids import to_text
from tq.messages import WorkflowNode

KEY_CHARS_KEPT = 200
"""Leaves room for the holder's id within the limit of a name."""


def under_held_keys(
    state: MachineState, caller_id: bytes, nodes: tuple[WorkflowNode, ...]
) -> tuple[WorkflowNode, ...]:
    holders = {key: task.task_id for task in live_lineage(state, caller_id) if (key := _ordered_key(task))}
    return tuple([_under(holders, node) for node in nodes]) if holders else nodes


def _ordered_key(task: LiveTask) -> tuple[str, str] | None:
    extras = task.extras
    return extras.keys[0].id[1:] if extras and extras.flow and extras.flow.is_ordered else None


def _under(holders: dict[tuple[str, str], bytes], node: WorkflowNode) -> WorkflowNode:
    flow = node.task.flow
    if flow is None or not flow.concurrency:
        return node
    name, key = flow.concurrency_name or node.task.task_type, flow.concurrency_key
    for holder_key, holder_id in reversed(holders.items()):
        if holder_key == (name, key):
            key = f"{flow.concurrency_key[:KEY_CHARS_KEPT]} under {to_text(holder_id)}".lstrip()
    return node._replace(task=node.task._replace(flow=flow._replace(concurrency_key=key)))
