"""Manual retries of tasks that are part of a workflow."""

from __future__ import annotations

from tq.broker.machine.archive import revive
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import DELETING, IDLE, REVIVING, RUNNING, Composite, Durable
from tq.errors import InvalidStatus, TqError
from tq.ids import to_text
from tq.messages import TaskRef


def resume(state: MachineState, task_id: bytes, record: EndedRecord, max_retries: int) -> TaskRef | TqError:
    """Revive a task and the finished chains and groups above it, which revive their other members."""
    table = state.workflows
    ended: list[Composite] = []
    owner = table.owner(record.seq) if record.is_owner else None
    parent_seq = 0 if record.member is None else record.member.parent_seq
    parent = table.owner(parent_seq) if parent_seq else None
    while isinstance(parent, Composite) and parent.phase != DELETING:
        if parent.task_id in state.live_tasks:
            break
        ended.append(parent)
        parent = table.owner(parent.parent_seq) if parent.parent_seq else None
    if any(
        isinstance(one, Composite) and (one.phase == DELETING or one.missing)
        for one in (owner, *ended, parent)
    ):
        return InvalidStatus(
            f"the workflow of task {to_text(task_id)} is incomplete or deleted; send it again"
        )
    reply = revive_member(state, task_id, record, max_retries)
    if isinstance(reply, TqError):
        return reply
    for ancestor in ended:
        ancestor_record = state.find_ended(ancestor.task_id)
        assert ancestor_record is not None, "an owner is kept until it is being deleted"
        revive_member(state, ancestor.task_id, ancestor_record)
    if isinstance(parent, Composite) and parent.phase == RUNNING:
        state.begin_run(parent)
    return reply


def revive_member(
    state: MachineState, task_id: bytes, record: EndedRecord, max_retries: int = -1
) -> TaskRef | TqError:
    """Revive one task. A member of a chain or group is held until its parent starts it."""
    reply = revive(state, task_id, record, max_retries)
    if isinstance(reply, TaskRef) and record.is_owner:
        owner = state.workflows.owner(record.seq)
        if isinstance(owner, Durable):
            owner.retries += 1
        state.begin_phase(owner, IDLE if isinstance(owner, Durable) else REVIVING)
    return reply
