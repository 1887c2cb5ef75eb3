"""The template of a scheduled chain or group: its validation, its outline and the nodes of its runs."""

from collections.abc import Callable, Iterator
from itertools import groupby

from tq.errors import BadRequest
from tq.messages.workflows import CHAIN, TASK, WorkflowNode
from tq.model import ids
from tq.model.limits import SCHEDULE_NODES_MAX, WORKFLOW_DEPTH_MAX
from tq.model.task import TaskSpec
from tq.workflows.tree import NAME_OF_ROLE, Call, Node, check_node, plan, too_deep_error

OUTLINE_CHARS_MAX = 200

Nodes = tuple[WorkflowNode, ...]


def template_of(root: Node) -> tuple[TaskSpec, Nodes]:
    """Return the `task` and `workflow` of a `ScheduleSpec`. Raises BadRequest or PayloadTooLarge."""
    if isinstance(root, Call):
        return root.task, ()
    parts = plan(root, ids.new_id)
    if parts[0].total > SCHEDULE_NODES_MAX:
        raise too_many_nodes_error()
    nodes = tuple(node for part in parts for node in part.nodes)
    return nodes[0].task, nodes


def too_many_nodes_error() -> BadRequest:
    return BadRequest(
        f"a scheduled workflow has at most {SCHEDULE_NODES_MAX} tasks, chains and groups;"
        " schedule a task that sends the workflow with ctx.call"
    )


def check_template(nodes: Nodes) -> Nodes:
    """Return the nodes with numbers as ids, so that equal workflows are equal.

    Raises BadRequest or PayloadTooLarge for whatever would keep a run from being added.
    """
    if nodes[0].role == TASK or nodes[0].parent_id is not None:
        raise BadRequest("workflow[0] must be the root: a chain or group without a parent")
    depths: dict[bytes | None, int] = {None: 0}
    for position, node in enumerate(nodes):
        if problem := check_node(node):
            raise problem
        if position and (node.parent_id is None or node.parent_id not in depths):
            raise BadRequest(f"{node.task.task_type}: its parent is not an earlier chain or group")
        if node.role != TASK:
            depths[node.task.task_id] = depths[node.parent_id] + 1
    if max(depths.values()) > WORKFLOW_DEPTH_MAX:
        raise too_deep_error()
    tasks = list(tasks_of(nodes))
    numbers = {task.task_id: number.to_bytes(ids.ID_BYTES) for number, task in enumerate(tasks)}
    if len(numbers) < len(tasks):
        raise BadRequest("a task id is used twice in the workflow")
    _check_times(nodes, tasks)
    return copy_nodes(nodes, numbers.__getitem__)


def tasks_of(nodes: Nodes) -> Iterator[TaskSpec]:
    """Yield the task of each node and of each error handler."""
    for node in nodes:
        yield node.task
        if node.on_error is not None:
            yield node.on_error.task


def copy_nodes(
    nodes: Nodes, id_for: Callable[[bytes], bytes], change: Callable[[TaskSpec], TaskSpec] = lambda task: task
) -> Nodes:
    """Return the nodes with each id replaced, and with `change` applied to each task."""

    def copy(task: TaskSpec) -> TaskSpec:
        return change(task._replace(task_id=id_for(task.task_id)))

    return tuple(
        node._replace(
            task=copy(node.task),
            parent_id=node.parent_id and id_for(node.parent_id),
            on_error=node.on_error and node.on_error._replace(task=copy(node.on_error.task)),
        )
        for node in nodes
    )


def outline(nodes: Nodes) -> str:
    """Describe a workflow in one line, such as `group(fetch * 3) | merge`. It is empty without nodes."""
    members = _members_by_parent(nodes)

    def describe(node: WorkflowNode) -> str:
        if node.role == TASK:
            return node.task.task_type
        texts = list(map(describe, members.get(node.task.task_id, ())))
        if node.role == CHAIN and len(texts) > 1 and node is nodes[0]:
            return " | ".join(texts)
        runs = ((text, len(list(same))) for text, same in groupby(texts))
        listed = ", ".join(text if count == 1 else f"{text} * {count}" for text, count in runs)
        return f"{NAME_OF_ROLE[node.role]}({listed})"

    text = describe(nodes[0]) if nodes else ""
    return text if len(text) <= OUTLINE_CHARS_MAX else text[: OUTLINE_CHARS_MAX - 3] + "..."


def _check_times(nodes: Nodes, tasks: list[TaskSpec]) -> None:
    for task in tasks:
        if task.expires_at_ms:
            raise BadRequest(
                f"{task.task_type}: a task in a scheduled workflow cannot have its own expiry;"
                " turn it off for this call, and set `expires` on the schedule"
            )
        if task.schedule_at_ms or task.dependencies:
            raise BadRequest(
                f"{task.task_type}: a task in a scheduled workflow cannot have a start time or dependencies"
            )
    members, first = _members_by_parent(nodes), [nodes[0]]
    while first:
        node = first.pop()
        if node.task.delay_ms:
            raise BadRequest(f"{node.task.task_type}: it starts at the due time, so it cannot have a delay")
        first += members.get(node.task.task_id, [])[: 1 if node.role == CHAIN else None]


def _members_by_parent(nodes: Nodes) -> dict[bytes | None, list[WorkflowNode]]:
    members: dict[bytes | None, list[WorkflowNode]] = {}
    for node in nodes:
        members.setdefault(node.parent_id, []).append(node)
    return members
