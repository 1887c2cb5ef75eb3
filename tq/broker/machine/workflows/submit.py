"""The command that adds a part of a workflow. No task can start until the last part has arrived."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tq.broker.machine.commands import AddWorkflowPart
from tq.broker.machine.finalize import finish_task
from tq.broker.machine.gated_fields import as_of_version
from tq.broker.machine.handlers.submit import add_task, check_queue_type_limit
from tq.broker.machine.old_data import (
    FAILURE_COUNTS_VERSION,
    HELD_ORDERED_KEYS_VERSION,
    NEWER_DEPENDENCY_VERSION,
)
from tq.broker.machine.records import LiveTask, Member
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.timers import EXPIRY
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.awaited_tasks import add_dependency, check_awaited, may_await_run
from tq.broker.machine.workflows.calls import call_outcome
from tq.broker.machine.workflows.members import membership, start
from tq.broker.machine.workflows.ordered_keys import under_held_keys
from tq.broker.machine.workflows.owners import durable_of, find_leased
from tq.broker.machine.workflows.rows import Child, Composite, Durable, StepRecord
from tq.broker.machine.workflows.steps import add_step, check_new_step, find_step, store_value
from tq.broker.machine.workflows.waits import open_wait
from tq.errors import BadRequest, PayloadTooLarge, TqError
from tq.messages import StepRef, TaskRef, WorkflowNode
from tq.messages.workflows import CALL, GROUP, TASK, WAITING
from tq.model.ids import to_text
from tq.model.limits import COMPENSATION_BYTES_MAX, GROUP_MEMBERS_MAX, WORKFLOW_DEPTH_MAX
from tq.model.task import CANCELLED
from tq.workflows.tree import cycle_error, too_deep_error, too_wide_error

STAGING_MS = 600_000
"""How long a workflow waits for its next part before it is deleted."""


class Parent(NamedTuple):
    """The task that sends a workflow with the step `number`. `link` is called once the workflow is whole.

    input_seq, is_input_raw: the task whose result the workflow takes, if any.
    awaited_id: see `SubmitWorkflow`.
    """

    owner: Durable
    number: int
    link: Callable[[Child], None]
    input_seq: int = 0
    is_input_raw: bool = False
    awaited_id: bytes | None = None


def add_nodes(state: MachineState, command: AddWorkflowPart) -> TaskRef | TqError:
    caller = None if command.caller is None else _find_caller(state, command.caller, command)
    if isinstance(caller, TaskRef | TqError):
        return _discard_if_refused(state, command.workflow_id, caller)
    return add_part(state, command, caller)


def add_part(state: MachineState, command: AddWorkflowPart, caller: Parent | None) -> TaskRef | TqError:
    return _discard_if_refused(state, command.workflow_id, _add_part(state, command, caller))


def _discard_if_refused(state: MachineState, root_id: bytes, reply: TaskRef | TqError) -> TaskRef | TqError:
    if isinstance(reply, TqError) or reply.task_id != root_id:
        task = state.live_tasks.get(root_id)
        if task is not None and _find_incomplete(state, task.seq) is not None:
            finish_task(state, task, CANCELLED, reason="a part of the workflow was refused")
    return reply


def _add_part(state: MachineState, command: AddWorkflowPart, caller: Parent | None) -> TaskRef | TqError:
    workflow_id, nodes, offset, total = command[:4]
    if caller is not None and state.version >= HELD_ORDERED_KEYS_VERSION:
        nodes = under_held_keys(state, caller.owner, nodes)
    found = state.live_tasks.get(workflow_id) or state.find_ended(workflow_id)
    root = None if found is None else _find_incomplete(state, found.seq)
    if found is not None and root is None:
        return TaskRef(workflow_id, found.state) if caller is None else _id_in_use(workflow_id)
    if root is None and offset == 0:
        refusal = _add_root(state, nodes[0], total, caller)
        if refusal is not None or nodes[0].role == TASK:
            return refusal or _reference(state, workflow_id)
        root, nodes = state.workflows.composite(state.live_tasks[workflow_id].seq), nodes[1:]
    elif root is None or workflow_id not in state.live_tasks or offset > root.staged:
        return BadRequest(f"the earlier parts of workflow {to_text(workflow_id)} are missing; send it again")
    elif offset < root.staged:
        return _reference(state, workflow_id)
    elif total != root.staged + root.missing:
        return BadRequest(f"total is {total}, but the first part gave {root.staged + root.missing}")
    return _add_members(state, root, nodes) or _finish_part(state, root, caller)


def check_compensation(packed: bytes) -> PayloadTooLarge | None:
    if len(packed) <= COMPENSATION_BYTES_MAX:
        return None
    return PayloadTooLarge(
        f"the compensation takes {len(packed):,} bytes, and the limit is {COMPENSATION_BYTES_MAX:,};"
        " pass references, or give the App a tq.Offload"
    )


def _find_caller(state: MachineState, ref: StepRef, command: AddWorkflowPart) -> Parent | TaskRef | TqError:
    """Return the task that makes a call or, if the call has a child already, that child."""
    task = find_leased(state, ref.task_id, ref.token)
    if isinstance(task, TqError):
        return task
    owner = durable_of(state, task)
    number = find_step(state, owner, CALL, ref)
    if number is None:
        undo = (
            b""
            if command.compensation is None
            else rows.pack(as_of_version(command.compensation, state.version))
        )
        link = partial(_add_call, state, owner, ref, command.timeout_ms, undo)
        return (
            check_compensation(undo)
            or check_new_step(owner, ref, len(undo))
            or (check_awaited(state, owner, command.awaited_id) if command.awaited_id else None)
            or Parent(owner, owner.steps, link, awaited_id=command.awaited_id)
        )
    _open_call(state, owner, ref, number)
    return _reference(state, state.workflows.step(owner.seq, number).child_id)


def _open_call(state: MachineState, owner: Durable, ref: StepRef, number: int) -> None:
    open_wait(state, owner, ref.token, number)
    owner.is_woken |= call_outcome(state, owner, number, ref).state != WAITING


def _find_incomplete(state: MachineState, seq: int) -> Composite | None:
    if not state.workflows.has_owner(seq):
        return None
    owner = state.workflows.owner(seq)
    return owner if isinstance(owner, Composite) and owner.missing else None


def _reference(state: MachineState, task_id: bytes) -> TaskRef:
    found = state.live_tasks.get(task_id) or state.find_ended(task_id)
    assert found is not None, f"task {task_id.hex()} exists"
    return TaskRef(task_id, found.state)


def _id_in_use(task_id: bytes) -> BadRequest:
    return BadRequest(f"the task id {to_text(task_id)} is already in use")


def _add_root(
    state: MachineState, node: WorkflowNode, total: int, caller: Parent | None
) -> BadRequest | None:
    task_id, seq = node.task.task_id, state.sequence + 1
    origin_seq = seq if caller is None else caller.owner.origin_seq
    if refusal := check_queue_type_limit(state, (node.task,)) or _check_dependencies(
        state, node, origin_seq, seq
    ):
        return refusal
    member = _member(node, b"", 0, 0)
    if node.role != TASK:
        _add_node(state, node, member)
        root = Composite(node.role, task_id, seq, 0, origin_seq, root_seq=seq, staged=1, missing=total - 1)
        root.tolerates_failures = node.tolerates_failures and node.role == GROUP
        root.counts_failures = state.version >= FAILURE_COUNTS_VERSION
        state.workflows.add_owner(root)
    elif caller is None:
        _add_node(state, node, member)
    else:
        # A task can finish as it is added, so it must have its parent from the start.
        _add_node(state, node, _member(node, caller.owner.task_id, caller.owner.seq, caller.number))
        caller.link(Child(task_id, seq, node.is_raw))
    if node.role == TASK and (task := state.live_tasks.get(task_id)) is not None:
        _start(state, task, caller)
    return None


def _add_members(state: MachineState, root: Composite, nodes: tuple[WorkflowNode, ...]) -> BadRequest | None:
    table, specs = state.workflows, tuple([node.task for node in nodes])
    if refusal := check_queue_type_limit(state, specs):
        return refusal
    archived = set(state.archive.known([spec.task_id for spec in specs]))
    parent = root
    for node in nodes:
        task_id = node.task.task_id
        if node.parent_id != parent.task_id:
            found = _find_parent(state, root, node)
            if isinstance(found, BadRequest):
                return found
            parent = found
        may_have_ended = task_id in archived or task_id in state.ended_records
        if task_id in state.live_tasks or (may_have_ended and state.find_ended(task_id) is not None):
            return _id_in_use(task_id)
        if refusal := _check_shape(parent, node) or _check_dependencies(
            state, node, root.origin_seq, root.seq
        ):
            return refusal
        seq = _add_node(state, node, _member(node, parent.task_id, parent.seq, parent.members))
        table.rows[rows.child_key(parent.seq, parent.members)] = rows.pack(Child(task_id, seq, node.is_raw))
        parent.members += 1
        root.staged, root.missing = root.staged + 1, root.missing - 1
        if node.role == TASK:
            for ancestor in table.ancestry(parent):
                ancestor.total += 1
        else:
            nested = Composite(node.role, task_id, seq, parent.seq, root.origin_seq, root_seq=root.seq)
            nested.depth = parent.depth + 1
            nested.tolerates_failures = node.tolerates_failures and node.role == GROUP
            if root.counts_failures:
                nested.counts_failures = True
                nested.position = parent.members - 1
            table.add_owner(nested)
    return None


def _find_parent(state: MachineState, root: Composite, node: WorkflowNode) -> Composite | BadRequest:
    task = state.live_tasks.get(node.parent_id or b"")
    if task is not None and state.workflows.has_owner(task.seq):
        parent = state.workflows.owner(task.seq)
        if isinstance(parent, Composite) and parent.root_seq == root.seq:
            return parent
    return BadRequest(f"{node.task.task_type}: its parent is not an earlier chain or group of the workflow")


def _check_shape(parent: Composite, node: WorkflowNode) -> BadRequest | None:
    if parent.members == GROUP_MEMBERS_MAX:
        return too_wide_error(parent.role)
    return too_deep_error() if node.role != TASK and parent.depth + 1 == WORKFLOW_DEPTH_MAX else None


def _check_dependencies(
    state: MachineState, node: WorkflowNode, origin_seq: int, root_seq: int
) -> BadRequest | None:
    """Check the dependencies of a workflow's node.

    Nothing older than the origin can wait for it, so such dependencies cannot form a cycle.
    """
    for dependency in node.task.dependencies:
        found = state.live_tasks.get(dependency) or state.find_ended(dependency)
        if found is None:
            return BadRequest(f"{node.task.task_type}: its dependency {to_text(dependency)} does not exist")
        is_before_call = found.seq < root_seq and state.version >= NEWER_DEPENDENCY_VERSION
        if found.seq >= origin_seq and (not is_before_call or may_await_run(state, dependency, origin_seq)):
            return cycle_error(node.task, dependency)
    return None


def _member(node: WorkflowNode, parent_id: bytes, parent_seq: int, position: int) -> Member:
    return Member(
        node.role, parent_id, parent_seq, position, node.input_mode, node.is_result_used, node.task.delay_ms
    )


def _add_node(state: MachineState, node: WorkflowNode, member: Member) -> int:
    """Add one task of a workflow, blocked until its parent starts it. Return its sequence number."""
    spec, seq = node.task, state.sequence + 1
    if spec.delay_ms or (spec.result_ttl_ms and member.parent_seq):
        spec = spec._replace(delay_ms=0, result_ttl_ms=0 if member.parent_seq else spec.result_ttl_ms)
    add_task(state, spec, member)
    if node.on_error is not None:
        state.workflows.rows[rows.handler_key(seq)] = rows.pack(as_of_version(node.on_error, state.version))
    return seq


def _finish_part(state: MachineState, root: Composite, caller: Parent | None) -> TaskRef:
    task = state.live_tasks[root.task_id]
    extras, member = membership(task)
    state.touched[task.seq] = task
    if extras.expires_at_ms:
        state.timers.cancel(extras.expires_at_ms, EXPIRY, task)
    extras.expires_at_ms = state.clock_ms + STAGING_MS if root.missing else 0
    if root.missing:
        state.timers.add(extras.expires_at_ms, task.seq, EXPIRY, task)
        return TaskRef(task.task_id, task.state)
    if caller is not None:
        root.parent_seq, extras.result_ttl_ms = caller.owner.seq, 0
        extras.member = member._replace(
            parent_id=caller.owner.task_id, parent_seq=root.parent_seq, position=caller.number
        )
        caller.link(Child(task.task_id, task.seq, False))
    if task.task_id in state.live_tasks:  # a call with no time left cancels it at once
        _start(state, task, caller)
    return TaskRef(task.task_id, task.state)


def _start(state: MachineState, root: LiveTask, caller: Parent | None) -> None:
    input_seq, is_input_raw = (0, False) if caller is None else (caller.input_seq, caller.is_input_raw)
    if caller is not None and caller.awaited_id:
        add_dependency(state, root, caller.awaited_id)
    if root.task_id in state.live_tasks:
        start(state, root, input_seq, is_input_raw=is_input_raw)


def _add_call(
    state: MachineState, owner: Durable, ref: StepRef, timeout_ms: int, compensation: bytes, child: Child
) -> None:
    """Add the step with which a task waits for its child.

    compensation: the packed one to register when the child completes, if any.
    """
    step = StepRecord(
        CALL,
        ref.name,
        ref.occurrence,
        state.clock_ms,
        due_ms=state.clock_ms + timeout_ms if timeout_ms >= 0 else 0,
        child_id=child.task_id,
        child_seq=child.seq,
        retries=owner.retries,
        has_compensation=bool(compensation),
    )
    number = add_step(state, owner, step, ref)
    if compensation:
        store_value(state, owner, number, compensation)
    add_child(state, owner, number, child)
    _open_call(state, owner, ref, number)


def add_child(state: MachineState, owner: Durable, number: int, child: Child) -> None:
    state.workflows.rows[rows.child_key(owner.seq, owner.members)] = rows.pack(child._replace(step=number))
    owner.members += 1


HANDLERS: CommandHandlers = {AddWorkflowPart: add_nodes}
