"""Works through the agenda: each owner's pass over its members, a slice at a time.

A pass looks only at the present state of each member, so a new one can replace it at any point.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Any

from tq.broker.machine.archive import delete_ended
from tq.broker.machine.commands import CancelTask, SubmitTasks
from tq.broker.machine.decoding import row_decoder
from tq.broker.machine.finalize import finish_task, on_dependency_completed
from tq.broker.machine.handlers.control import cancel_task
from tq.broker.machine.handlers.submit import submit_tasks
from tq.broker.machine.records import EndedRecord, LiveTask, Member, TaskExtras
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.endings import note_failure
from tq.broker.machine.workflows.resume import revive_member
from tq.broker.machine.workflows.rows import (
    CANCELLING,
    COLLECTING,
    DELETING,
    IDLE,
    REVIVING,
    RUNNING,
    Child,
    Composite,
    Durable,
    Owner,
)
from tq.errors import TqError
from tq.ids import ID_BYTES, to_text
from tq.limits import PASSED_RESULT_BYTES_MAX
from tq.messages.workflows import CHAIN, TASK
from tq.task import CANCELLED, COMPLETED, DEAD_LETTER, TaskSpec
from tq.workflow_values import array_header, as_value, with_text_input

ENTRY_WORK_MAX = 1_000
"""Members that an entry visits before it starts no further slice. Ticks do the rest."""
SLICE_MEMBERS_MAX = 250
"""Members that one owner visits before the next has its turn."""
BYTES_PER_WORK = 16 * 1024
"""Copying this much of a result counts as visiting a member."""

_decode_task = row_decoder(TaskSpec)


def run_agenda(state: MachineState) -> None:
    table, work = state.workflows, 0
    while table.agenda and work < ENTRY_WORK_MAX:
        owner = table.take_next()
        work += 1 + _PASSES[owner.phase](state, owner)


def start(state: MachineState, task: LiveTask, input_seq: int = 0, *, is_input_raw: bool = False) -> None:
    """Give a held member its turn, and the seq of the task whose result is its input."""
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
    extras.is_held = False
    on_dependency_completed(state, task)


def membership(task: LiveTask) -> tuple[TaskExtras, Member]:
    assert task.extras is not None and task.extras.member is not None, "the task is part of a workflow"
    return task.extras, task.extras.member


def _next_child(state: MachineState, owner: Owner) -> Child:
    owner.cursor += 1
    return state.workflows.child(owner.seq, owner.cursor - 1)


def _slice(owner: Owner) -> range:
    return range(min(SLICE_MEMBERS_MAX, owner.members - owner.cursor))


def _continue_later(state: MachineState, owner: Owner) -> bool:
    """Put the owner back on the agenda if its pass has members left."""
    if owner.cursor < owner.members:
        state.workflows.schedule(owner.seq, state.next_sequence())
    return owner.cursor < owner.members


def _ended(state: MachineState, child: Child) -> EndedRecord:
    record = state.find_ended(child.task_id)
    assert record is not None, "a member is kept as long as its parent"
    return record


# ---------------------------------------------------------------- running


def _revive(state: MachineState, owner: Composite) -> int:
    visits = _slice(owner)
    for _ in visits:
        child = _next_child(state, owner)
        if child.task_id not in state.live_tasks and (record := _ended(state, child)).state != COMPLETED:
            revive_member(state, child.task_id, record)  # if it is refused, the run fails again
    if not _continue_later(state, owner):
        if membership(state.live_tasks[owner.task_id])[1].is_started:
            state.begin_run(owner)
        else:
            state.begin_phase(owner, IDLE)
    return len(visits)


def _run(state: MachineState, owner: Composite) -> int:
    """Start members: those of a group all at once, and those of a chain when the previous one completes."""
    task = state.live_tasks[owner.task_id]
    own = membership(task)[1]
    visits = 0
    while owner.cursor < owner.members and not (owner.role == CHAIN and (owner.active or owner.failed_id)):
        if visits == SLICE_MEMBERS_MAX:
            _continue_later(state, owner)
            return visits
        visits += 1
        child = _next_child(state, owner)
        live = state.live_tasks.get(child.task_id)
        if live is None:
            if (record := _ended(state, child)).state != COMPLETED:
                note_failure(state, owner, child.task_id, record)
            continue
        owner.active += 1
        if membership(live)[1].is_started:
            continue
        if owner.role == CHAIN and owner.cursor > 1:
            previous = state.workflows.child(owner.seq, owner.cursor - 2)
            start(state, live, previous.seq, is_input_raw=previous.is_raw)
        else:
            start(state, live, own.input_seq, is_input_raw=own.is_input_raw)
    return visits if owner.active else visits + _conclude(state, owner, task)


def _conclude(state: MachineState, owner: Composite, task: LiveTask) -> int:
    if owner.failed_id:
        _fail(state, owner, task)
    elif not membership(task)[1].is_result_used or (owner.role == CHAIN and not owner.members):
        return _complete(state, task, b"")
    elif owner.role == CHAIN:
        last = state.workflows.child(owner.seq, owner.members - 1)
        return _complete(state, task, state.find_result(last.seq))
    else:
        state.begin_phase(owner, COLLECTING)
    return 0


def _collect(state: MachineState, owner: Composite) -> int:
    """Concatenate a group's results. Between slices they are kept as chunks."""
    table, task = state.workflows, state.live_tasks[owner.task_id]
    values = [] if owner.cursor else [array_header(owner.members)]
    size = sum(map(len, values))
    for _ in _slice(owner):
        child = _next_child(state, owner)
        values.append(as_value(state.find_result(child.seq), is_raw=child.is_raw))
        size += len(values[-1])
        if owner.collected_bytes + size > PASSED_RESULT_BYTES_MAX:
            owner.failed_id = owner.task_id
            owner.failure = (
                f"the results of a group of {owner.members:,} are too large to pass on: the limit is"
                f" {PASSED_RESULT_BYTES_MAX:,} bytes in total; store them elsewhere and return references"
            )
            _fail(state, owner, task)
            return ENTRY_WORK_MAX
    if _continue_later(state, owner):
        table.rows[rows.chunk_key(owner.seq, owner.chunks)] = b"".join(values)
        owner.chunks += 1
        owner.collected_bytes += size
        return len(values) + size // BYTES_PER_WORK
    chunks = [table.require(rows.chunk_key(owner.seq, number)) for number in range(owner.chunks)]
    return len(values) + _complete(state, task, b"".join(chunks + values))


def _complete(state: MachineState, task: LiveTask, result: bytes) -> int:
    state.store_member_result(task, result)
    finish_task(state, task, COMPLETED)
    return len(result) // BYTES_PER_WORK


def _fail(state: MachineState, owner: Composite, task: LiveTask) -> None:
    reason = owner.failure
    row = state.workflows.read(rows.handler_key(owner.seq))
    if row is not None and (error := _submit_handler(state, owner, row)):
        reason += f"; its error handler was refused: {error.text}"
    owner.failures += 1
    finish_task(state, task, DEAD_LETTER, reason=reason)


def _submit_handler(state: MachineState, owner: Composite, row: bytes) -> TqError | None:
    fields, input_mode = rows.unpack(row)
    spec = _decode_task(fields)
    if owner.failures:
        seed = spec.task_id + rows.pack(owner.failures)
        spec = spec._replace(task_id=blake2b(seed, digest_size=ID_BYTES).digest())
    if input_mode:
        spec = spec._replace(payload=with_text_input(spec.payload, input_mode, to_text(owner.failed_id)))
    reply = submit_tasks(state, SubmitTasks((spec,)))
    return reply if isinstance(reply, TqError) else None


# ---------------------------------------------------------------- cleaning up


def _cancel(state: MachineState, owner: Owner) -> int:
    """Cancel what is unfinished below a finished task. A workflow that never arrived whole is deleted."""
    if isinstance(owner, Composite) and owner.missing:
        delete_ended(state, owner.task_id, _ended(state, Child(owner.task_id, owner.seq, False)))
        return 0
    visits = _slice(owner)
    for _ in visits:
        _cancel_child(state, owner, _next_child(state, owner))
    if not _continue_later(state, owner):
        state.begin_phase(owner, IDLE)
    return len(visits)


def _cancel_child(state: MachineState, owner: Owner, child: Child) -> None:
    task = state.live_tasks.get(child.task_id)
    if task is not None and task.lease is not None:
        cancel_task(state, CancelTask(child.task_id, True))
    elif task is not None:
        finish_task(state, task, CANCELLED, reason=f"its parent {to_text(owner.task_id)} ended without it")


def _delete(state: MachineState, owner: Owner) -> int:
    """Delete the members last to first and depth first, so that no task outlives its input."""
    table = state.workflows
    for visits in range(SLICE_MEMBERS_MAX):
        if owner.members:
            owner.members -= 1
            child = table.child(owner.seq, owner.members)
            table.rows[rows.child_key(owner.seq, owner.members)] = None
            _cancel_child(state, owner, child)
            record = _ended(state, child)
            delete_ended(state, child.task_id, record)
            if record.is_owner:
                return visits  # the child's pass puts this one back on the agenda
        elif isinstance(owner, Durable) and owner.steps:
            _delete_last_step(state, owner)
        else:
            table.rows[rows.handler_key(owner.seq)] = None
            table.remove_owner(owner)
            if owner.parent_seq:
                table.schedule(owner.parent_seq, state.next_sequence())
            return visits
    table.schedule(owner.seq, state.next_sequence())
    return SLICE_MEMBERS_MAX


def _delete_last_step(state: MachineState, owner: Durable) -> None:
    table, seq = state.workflows, owner.seq
    owner.steps -= 1
    step = table.step(seq, owner.steps)
    table.rows[rows.step_key(seq, owner.steps)] = table.rows[rows.value_key(seq, owner.steps)] = None
    table.rows[rows.name_key(seq, step.kind, step.name, step.occurrence)] = None
    if step.signal_id:
        table.rows[rows.signal_id_key(seq, step.signal_id)] = None
        table.rows[rows.last_signal_key(seq, step.name)] = None


_PASSES: dict[int, Callable[[MachineState, Any], int]] = {
    IDLE: lambda state, owner: 0,
    REVIVING: _revive,
    RUNNING: _run,
    COLLECTING: _collect,
    CANCELLING: _cancel,
    DELETING: _delete,
}
"""Each does one slice and returns how much work that was."""
