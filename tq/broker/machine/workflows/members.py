"""Starts, cancels and deletes the members of a workflow or calling task, a bounded batch at a time."""

from tq.broker.machine.archive import delete_ended
from tq.broker.machine.commands import CancelTask
from tq.broker.machine.finalize import finish_task, on_dependency_completed
from tq.broker.machine.handlers.control import cancel_task
from tq.broker.machine.old_data import LARGE_RESULTS_VERSION, RESTART_VERSION
from tq.broker.machine.records import EndedRecord, LiveTask, Member, TaskExtras, extras_from_record
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.owners import skip_compensations
from tq.broker.machine.workflows.rows import IDLE, Child, Composite, Durable, Owner
from tq.messages.workflows import TASK
from tq.model.ids import to_text
from tq.model.task import CANCELLED, TaskSpec

SLICE_MEMBERS_MAX = 250
"""How many members of one workflow are processed before the next workflow has its turn."""
BYTES_PER_WORK = 16 * 1024
"""The bytes of copying that count as one unit of work, like processing one member."""


def start(state: MachineState, task: LiveTask, input_seq: int = 0, *, is_input_raw: bool = False) -> None:
    """Let a workflow's member start, with the result of the task `input_seq` as its input."""
    extras, member = membership(task)
    extras.member = member._replace(is_started=True, input_seq=input_seq, is_input_raw=is_input_raw)
    state.touched[task.seq] = task
    if member.role != TASK:
        composite = state.workflows.composite(task.seq)
        if composite.phase == IDLE:
            state.begin_run(composite)
        return
    if member.delay_ms:
        extras.schedule_at_ms = state.clock_ms + member.delay_ms
    may_be_restarting = extras.is_owner and state.version >= RESTART_VERSION
    if not (may_be_restarting and state.workflows.durable(task.seq).is_discarding):
        release_hold(state, task)


def release_hold(state: MachineState, task: LiveTask) -> None:
    assert task.extras is not None, "a held task has extras"
    task.extras.is_held = False
    state.touched[task.seq] = task
    on_dependency_completed(state, task)


def cancel_member(state: MachineState, task_id: bytes, reason: str, *, compensate: bool = True) -> None:
    task = state.live_tasks.get(task_id)
    if task is not None and task.lease is not None:
        cancel_task(state, CancelTask(task_id, True, compensate=compensate))
    elif task is not None:
        note = "" if compensate else skip_compensations(state, task)
        finish_task(state, task, CANCELLED, reason=reason + note)


def cancel_child(state: MachineState, owner: Owner, child: Child) -> None:
    cancel_member(state, child.task_id, _reason_of_parent(owner), compensate=not owner.skips_compensations)


def _reason_of_parent(owner: Owner) -> str:
    return f"its parent {to_text(owner.task_id)} ended without it"


def was_cancelled_singly(owner: Composite, member: EndedRecord) -> bool:
    """Whether a member of a failed chain or group was cancelled directly, and not because of that failure."""
    return member.state == CANCELLED and not member.reason.startswith(_reason_of_parent(owner))


def drop_member(state: MachineState, owner: Owner, child: Child, record: EndedRecord) -> bool:
    """Delete a member that has ended. Return whether it has rows of its own that remain to be deleted.

    A called chain or group that another task still needs becomes top-level instead, and retention deletes it.
    """
    if not (isinstance(owner, Durable) and _is_needed(state, child, record)):
        delete_ended(state, child.task_id, record)
        return record.is_owner
    extras = extras_from_record(record.extras)
    assert extras is not None and record.member is not None, "a child knows its call"
    extras.member = record.member._replace(parent_id=b"", parent_seq=0, position=0)
    state.ended_records[child.task_id] = record._replace(extras=extras.record())
    own = state.workflows.owner(child.seq)
    own.parent_seq = 0
    own.origin_seq = own.seq
    return False


def _is_needed(state: MachineState, child: Child, record: EndedRecord) -> bool:
    """Whether the child is a chain or group that a task depends on, or whose large result one refers to."""
    is_workflow = record.member is not None and record.member.role != TASK
    return is_workflow and child.task_id in state.dependency_counts and state.version >= LARGE_RESULTS_VERSION


def with_later_expiry(spec: TaskSpec, by_ms: int) -> TaskSpec:
    """Move the expiry of a task that was stored to be sent later."""
    return spec._replace(expires_at_ms=spec.expires_at_ms and max(1, spec.expires_at_ms + by_ms))


def membership(task: LiveTask) -> tuple[TaskExtras, Member]:
    assert task.extras is not None and task.extras.member is not None, "the task is part of a workflow"
    return task.extras, task.extras.member


def ended_member(state: MachineState, task_id: bytes) -> EndedRecord:
    record = state.find_ended(task_id)
    assert record is not None, "a member is kept as long as its parent"
    return record


def next_child(state: MachineState, owner: Owner) -> Child:
    owner.cursor += 1
    return state.workflows.child(owner.seq, owner.cursor - 1)


def slice_of(remaining: int) -> range:
    return range(min(SLICE_MEMBERS_MAX, remaining))


def next_slice(owner: Owner) -> range:
    return slice_of(owner.members - owner.cursor)


def continue_later(state: MachineState, owner: Owner) -> bool:
    """Schedule more work for a task or workflow if it has members left to process. Return whether it has."""
    if owner.cursor < owner.members:
        state.continue_pass(owner)
    return owner.cursor < owner.members
