"""Manual retries of tasks that are part of a workflow."""

from __future__ import annotations

from tq.broker.machine.archive import revive
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.rows import DELETING, IDLE, REVIVING, RUNNING, Composite, Durable
from tq.errors import InvalidStatus, TqError
from tq.ids import to_text
from tq.messages import TaskRef
from tq.messages.workflows import TIMED_OUT, WAITING
from tq.task import COMPLETED

ANCESTORS_MAX = 100
"""Bounds the search for a caller that has moved on, since calls nest without limit."""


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
    if caller_id := _find_caller_that_moved_on(state, record):
        return InvalidStatus(
            f"task {to_text(task_id)} cannot be retried: its caller {to_text(caller_id)} has continued"
            " without it and may have compensated for it; submit the work again instead"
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


def _find_caller_that_moved_on(state: MachineState, record: EndedRecord) -> bytes:
    """Return the id of a task above this one that will never use its result, or an empty one."""
    table = state.workflows
    for _ in range(ANCESTORS_MAX):
        if (member := record.member) is None or not member.parent_seq:
            break
        parent = table.owner(member.parent_seq)
        if parent.phase == DELETING:
            return parent.task_id
        if isinstance(parent, Durable) and table.step(parent.seq, member.position).is_final_failure(parent):
            return parent.task_id
        ended = state.find_ended(parent.task_id)
        if ended is None:
            break
        if ended.state == COMPLETED:
            return parent.task_id
        record = ended
    return b""


def revive_member(
    state: MachineState, task_id: bytes, record: EndedRecord, max_retries: int = -1
) -> TaskRef | TqError:
    """Revive one task. A member of a chain or group is held until its parent starts it."""
    reply = revive(state, task_id, record, max_retries)
    if isinstance(reply, TaskRef) and record.is_owner:
        owner = state.workflows.owner(record.seq)
        if isinstance(owner, Durable):
            owner.retries += 1
            _reopen_timed_out_wait(state, owner)
        state.begin_phase(owner, IDLE if isinstance(owner, Durable) else REVIVING)
    return reply


def _reopen_timed_out_wait(state: MachineState, owner: Durable) -> None:
    """If the task's last step was a wait that timed out, start it again. A replay would only fail again."""
    table, seq = state.workflows, owner.seq
    step = table.step(seq, owner.last_reached) if owner.reached else None
    if step is None or step.state != TIMED_OUT:
        return
    # Signals arrive in order, so a wait cannot be reopened once a later one has its signal.
    if (table.number(rows.last_signal_key(seq, step.name)) or 0) < step.occurrence:
        due_ms = state.clock_ms + step.due_ms - step.created_ms
        step = step._replace(state=WAITING, created_ms=state.clock_ms, ended_ms=0, due_ms=due_ms)
        table.rows[rows.step_key(seq, owner.last_reached)] = rows.pack(step)
