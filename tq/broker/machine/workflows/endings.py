"""Updates a workflow when one of its tasks finishes. Anything that takes a pass is left to the agenda."""

from __future__ import annotations

from tq.broker.machine.records import EndedRecord, LiveTask, Member, TaskExtras
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import CANCELLING, IDLE, RUNNING, Composite, Durable
from tq.broker.machine.workflows.waits import wake
from tq.ids import to_text
from tq.messages.workflows import TASK
from tq.task import COMPLETED, DEAD_LETTER, STATUS_OF_STATE


def on_task_ended(state: MachineState, task: LiveTask, extras: TaskExtras) -> None:
    """Call once the task is archived."""
    if extras.is_owner:
        owner = state.workflows.owner(task.seq)
        if isinstance(owner, Durable):
            owner.waits = ()
        may_have_work = owner.members if isinstance(owner, Durable) else task.state != COMPLETED
        state.begin_phase(owner, CANCELLING if may_have_work else IDLE)
    if extras.member is not None and extras.member.parent_seq:
        _notify_parent(state, task, extras.member)


def _notify_parent(state: MachineState, task: LiveTask, member: Member) -> None:
    table = state.workflows
    parent = table.owner(member.parent_seq)
    if isinstance(parent, Durable):
        wake(state, parent, member.position)
        return
    assert isinstance(parent, Composite)
    if task.state == COMPLETED and member.role == TASK:
        for ancestor in table.ancestry(parent):
            ancestor.done += 1
    if parent.phase == RUNNING and member.position < parent.cursor:
        parent.active -= 1
        if task.state != COMPLETED:
            note_failure(state, parent, task.task_id, state.ended_records[task.task_id])
        if not parent.active:
            table.schedule(parent.seq, state.next_sequence())


def note_failure(state: MachineState, parent: Composite, task_id: bytes, record: EndedRecord) -> None:
    """Remember the first member that did not complete or, if it is a chain or group, the task that failed."""
    if parent.failed_id:
        return
    member = record.member
    assert member is not None, "a member knows its workflow"
    if member.role != TASK and record.state == DEAD_LETTER:
        nested = state.workflows.composite(record.seq)
        parent.failed_id, parent.failure = nested.failed_id, nested.failure
        return
    task_type = state.kinds_by_number[record.kind].task_type
    status = STATUS_OF_STATE[record.state]
    parent.failed_id = task_id
    parent.failure = f"its member {task_type} ({to_text(task_id)}) ended as {status}: {record.reason}"
