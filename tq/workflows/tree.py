"""Workflow trees, the rules for their nodes, and their translation into requests.

Clients and the REST and gRPC servers build a tree of `Call` and `Composite` and send the parts from `plan`.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import count
from typing import NamedTuple, TypeAlias

from tq.errors import BadRequest, PayloadTooLarge
from tq.messages.workflows import (
    AS_ARGUMENT,
    AS_PAYLOAD,
    CHAIN,
    GROUP,
    NO_INPUT,
    TASK,
    Compensation,
    ErrorHandler,
    StepRef,
    SubmitWorkflow,
    WorkflowNode,
)
from tq.model import limits
from tq.model.ids import to_text
from tq.model.task import DEFAULT_PRIORITY, TaskSpec
from tq.workflows.values import is_call_payload

WORKFLOW_QUEUE = "tq.workflows"
"""The queue of chains and groups themselves. No worker receives them."""
TYPE_OF_ROLE = {CHAIN: "tq.chain", GROUP: "tq.group"}
NAME_OF_ROLE = {TASK: "task", CHAIN: "chain", GROUP: "group"}
PART_BYTES_MAX = 4 * 1024 * 1024
"""Payload and metadata per part. A larger task gets a part to itself."""


class Call(NamedTuple):
    """A task in a workflow. An empty `task.task_id` is generated.

    input_mode: how it takes the previous result; ignored if nothing comes before it.
    is_raw: its result is not msgpack.
    has_priority: its priority was chosen, so that of a chain or group around it does not apply.
    """

    task: TaskSpec
    input_mode: int = NO_INPUT
    is_raw: bool = False
    has_priority: bool = False


class Composite(NamedTuple):
    """A chain or group. An empty `task_id` is generated; `result_ttl_ms` applies only to the root.

    tolerates_failures: a group completes even if members fail; see `WorkflowNode`.
    priority, metadata: those of the chain or group itself, which readers see. Its members have their own.
    """

    role: int
    members: tuple[Node, ...]
    on_error: Call | None = None
    task_id: bytes = b""
    result_ttl_ms: int = 0
    tolerates_failures: bool = False
    priority: int | None = None
    metadata: dict[str, str] = {}  # noqa: RUF012  never mutated


Node: TypeAlias = Call | Composite


def plan(
    root: Node, new_id: Callable[[], bytes], caller: StepRef | None = None, *, has_input: bool = False
) -> list[SubmitWorkflow]:
    """Validate a workflow and return the requests that submit it, to be sent in order.

    has_input: the broker gives it a result, as it does to the compensation of a call.
    Raises BadRequest or PayloadTooLarge.
    """
    nodes: dict[bytes, WorkflowNode] = {}
    for node in _flatten(root, new_id, parent_id=None, depth=0, has_input=has_input, is_result_used=True):
        if len(nodes) == limits.WORKFLOW_NODES_MAX:
            raise too_large_error()
        if nodes.setdefault(node.task.task_id, node) is not node:
            raise BadRequest(f"the task id {to_text(node.task.task_id)} is used twice in the workflow")
        if problem := check_node(node):
            raise problem
    for node in nodes.values():
        for dependency in node.task.dependencies:
            if dependency in nodes:
                raise cycle_error(node.task, dependency)
    workflow_id, total = next(iter(nodes)), len(nodes)
    parts = [
        SubmitWorkflow(workflow_id, part, offset, total, caller)
        for offset, part in _split(list(nodes.values()))
    ]
    if len(parts) > 1:
        counts = Counter(node.task.queue for node in nodes.values()).most_common(limits.NAMES_MAX)
        size = sum(map(node_bytes, nodes.values()))
        parts[0] = parts[0]._replace(queue_counts=tuple(counts), total_bytes=size)
    return parts


def plan_compensation(root: Node, new_id: Callable[[], bytes], call: Node) -> Compensation:
    """Validate the workflow that undoes `call`. Raises BadRequest or PayloadTooLarge."""
    first, *others = plan(root, new_id, has_input=True)
    if others:
        raise large_compensation_error()
    return Compensation(first.nodes, has_raw_result(call))


def awaiting(child_id: bytes, task_id: bytes, caller: StepRef, timeout_ms: int) -> SubmitWorkflow:
    """Return the call with which a running task waits for the result of another."""
    node = WorkflowNode(TaskSpec(child_id, TYPE_OF_ROLE[CHAIN], queue=WORKFLOW_QUEUE), CHAIN)
    return SubmitWorkflow(child_id, (node,), 0, 1, caller, timeout_ms=timeout_ms, awaited_id=task_id)


def has_raw_result(node: Node) -> bool:
    """Whether a workflow's result is raw bytes.

    A chain's result is that of its last member, and a group's is a msgpack array.
    """
    while isinstance(node, Composite):
        if node.role == GROUP or not node.members:
            return False
        node = node.members[-1]
    return node.is_raw


def map_calls(node: Node, change: Callable[[Call], Call]) -> Node:
    """Return the tree with each task and error handler changed."""
    if isinstance(node, Call):
        return change(node)
    members = tuple(map_calls(member, change) for member in node.members)
    return node._replace(members=members, on_error=node.on_error and change(node.on_error))


def with_ids(root: Node, id_at: Callable[[int], bytes]) -> Node:
    """Return the tree with an id for each node that has none.

    id_at: takes the node's number. All nodes count from 0: a chain or group, its error handler, and then
    each member with the nodes below it.
    """
    numbers = count()

    def of_call(call: Call) -> Call:
        number = next(numbers)
        return call._replace(task=_with_id(call.task, lambda: id_at(number)))

    def of_node(node: Node) -> Node:
        if isinstance(node, Call):
            return of_call(node)
        number = next(numbers)
        on_error = node.on_error and of_call(node.on_error)
        members = tuple(map(of_node, node.members))
        return node._replace(task_id=node.task_id or id_at(number), on_error=on_error, members=members)

    return of_node(root)


def check_node(node: WorkflowNode) -> BadRequest | PayloadTooLarge | None:
    """Return an error if the node is invalid in any workflow."""
    task = node.task
    if task.unique_key or (task.flow is not None and task.flow.debounce_ms):
        return BadRequest(
            f"{task.task_type}: a task in a workflow cannot be unique or debounced, because it could be"
            " merged with a task outside it; turn the option off for this call, as with"
            " .options(unique=None), or send it alone: in a task, with ctx.send and ctx.wait_for_result"
        )
    if node.tolerates_failures and node.role != GROUP:
        return BadRequest(f"return_exceptions applies only to a group, not to a {NAME_OF_ROLE[node.role]}")
    if node.role == TASK:
        if node.on_error is not None:
            return BadRequest(f"{task.task_type}: only a chain or group can have an error handler")
        return _check_input(task, node.input_mode)
    if task.payload or task.dependencies or task.flow or task.expires_at_ms or node.input_mode:
        return BadRequest(
            "a chain or group takes no payload, input, dependencies, flow control or expiry;"
            " set them on its tasks"
        )
    if task.delay_ms or task.schedule_at_ms:
        return BadRequest("a chain or group cannot be delayed; delay its first tasks")
    if node.on_error is not None and node.on_error.task.dependencies:
        return BadRequest(f"{node.on_error.task.task_type}: an error handler cannot have dependencies")
    return None if node.on_error is None else _check_input(*node.on_error)


def cycle_error(task: TaskSpec, dependency: bytes) -> BadRequest:
    return BadRequest(
        f"{task.task_type} depends on task {to_text(dependency)}, which could form a cycle: dependencies must"
        " be outside the workflow, and must not wait for it; use a chain to order its tasks"
    )


def too_large_error() -> BadRequest:
    return BadRequest(
        f"the workflow has more than {limits.WORKFLOW_NODES_MAX:,} tasks, chains and groups; split it"
    )


def large_compensation_error() -> BadRequest:
    return BadRequest(
        f"a compensation can have {limits.WORKFLOW_PART_NODES_MAX:,} tasks and"
        f" {limits.COMPENSATION_BYTES_MAX:,} bytes; compensate with one task that calls the others"
    )


def too_deep_error() -> BadRequest:
    return BadRequest(f"chains and groups are nested more than {limits.WORKFLOW_DEPTH_MAX} deep")


def too_wide_error(role: int) -> BadRequest:
    return BadRequest(f"a {NAME_OF_ROLE[role]} has more than {limits.GROUP_MEMBERS_MAX:,} members; split it")


def _check_input(task: TaskSpec, input_mode: int) -> BadRequest | PayloadTooLarge | None:
    if input_mode == AS_PAYLOAD and task.payload:
        return BadRequest(f"{task.task_type}: its payload is the previous result, so it cannot have another")
    if input_mode == AS_ARGUMENT and not is_call_payload(task.payload):
        return BadRequest(
            f"{task.task_type}: to take an argument, its payload must be msgpack [args, kwargs]"
        )
    if input_mode and len(task.payload) > limits.INPUT_PAYLOAD_BYTES_MAX:
        return PayloadTooLarge(
            f"{task.task_type}: the arguments take {len(task.payload):,} bytes, and the limit is"
            f" {limits.INPUT_PAYLOAD_BYTES_MAX:,} for a task that also receives a result; pass a reference,"
            " or give the App a tq.Offload"
        )
    return None


def _flatten(
    node: Node,
    new_id: Callable[[], bytes],
    *,
    parent_id: bytes | None,
    depth: int,
    has_input: bool,
    is_result_used: bool,
) -> Iterator[WorkflowNode]:
    """Yield the node and those below it, parents first."""
    if isinstance(node, Call):
        input_mode = node.input_mode if has_input else NO_INPUT
        yield WorkflowNode(
            _with_id(node.task, new_id), TASK, parent_id, input_mode, node.is_raw, is_result_used
        )
        return
    role, members, on_error = node.role, node.members, node.on_error
    if depth == limits.WORKFLOW_DEPTH_MAX:
        raise too_deep_error()
    if len(members) > limits.GROUP_MEMBERS_MAX:
        raise too_wide_error(role)
    if role == CHAIN and not members:
        raise BadRequest("a chain needs at least one member")
    task_id = node.task_id or new_id()
    task = TaskSpec(
        task_id,
        TYPE_OF_ROLE[role],
        queue=WORKFLOW_QUEUE,
        priority=DEFAULT_PRIORITY if node.priority is None else node.priority,
        metadata=node.metadata,
        result_ttl_ms=node.result_ttl_ms,
    )
    handler = None if on_error is None else ErrorHandler(_with_id(on_error.task, new_id), on_error.input_mode)
    yield WorkflowNode(
        task,
        role,
        parent_id,
        NO_INPUT,
        has_raw_result(node),
        is_result_used,
        handler,
        node.tolerates_failures,
    )
    for position, member in enumerate(members):
        has_successor = role == CHAIN and position + 1 < len(members)
        yield from _flatten(
            member,
            new_id,
            parent_id=task_id,
            depth=depth + 1,
            has_input=has_input or (role == CHAIN and position > 0),
            is_result_used=_takes_input(members[position + 1]) if has_successor else is_result_used,
        )


def _takes_input(node: Node, depth: int = 0) -> bool:
    if isinstance(node, Call):
        return node.input_mode != NO_INPUT
    first = node.members[:1] if node.role == CHAIN else node.members
    return depth < limits.WORKFLOW_DEPTH_MAX and any(_takes_input(member, depth + 1) for member in first)


def _with_id(task: TaskSpec, new_id: Callable[[], bytes]) -> TaskSpec:
    return task if task.task_id else TaskSpec._make((new_id(), *task[1:]))


def _split(nodes: list[WorkflowNode]) -> Iterator[tuple[int, tuple[WorkflowNode, ...]]]:
    """Yield (offset, nodes) for each part."""
    start = size = dependencies = 0
    for at, node in enumerate(nodes):
        added = node_bytes(node)
        if at > start and (
            at - start == limits.WORKFLOW_PART_NODES_MAX
            or size + added > PART_BYTES_MAX
            or dependencies + len(node.task.dependencies) > limits.BATCH_DEPENDENCIES_MAX
        ):
            yield start, tuple(nodes[start:at])
            start, size, dependencies = at, 0, 0
        size += added
        dependencies += len(node.task.dependencies)
    yield start, tuple(nodes[start:])


def node_bytes(node: WorkflowNode) -> int:
    """The approximate size of a node's payloads and metadata."""
    size = _task_bytes(node.task)
    return size if node.on_error is None else size + _task_bytes(node.on_error.task)


def _task_bytes(task: TaskSpec) -> int:
    size = len(task.payload)
    return size + sum(len(key) + len(text) for key, text in task.metadata.items()) if task.metadata else size
