"""Does the work on workflows' members, such as starting or cancelling them, a bounded batch at a time.

A *pass* is one walk over the members of a chain, group or task. It looks only at the present state of each
member, so a new pass can replace it at any point.
"""

from collections.abc import Callable
from typing import Any

from tq.broker.machine.finalize import finish_task
from tq.broker.machine.old_data import LARGE_RESULTS_VERSION
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import awaited_tasks, cleanup, finishing, rewinding, rows, stopped_calls
from tq.broker.machine.workflows.compensations import compensate
from tq.broker.machine.workflows.endings import note_failure
from tq.broker.machine.workflows.error_handlers import send_handlers
from tq.broker.machine.workflows.members import (
    BYTES_PER_WORK,
    continue_later,
    ended_member,
    membership,
    next_child,
    next_slice,
    start,
    was_cancelled_singly,
)
from tq.broker.machine.workflows.results import MemberResults
from tq.broker.machine.workflows.resume import revive_member
from tq.broker.machine.workflows.rows import COLLECTING, IDLE, Composite, Durable
from tq.messages.workflows import CHAIN
from tq.model.limits import GROUP_RESULTS_BYTES_MAX, PASSED_RESULT_BYTES_MAX
from tq.model.task import COMPLETED, DEAD_LETTER
from tq.workflows.results import Reference, whole_size
from tq.workflows.values import array_header

ENTRY_WORK_MAX = 1_000
"""How many members one log entry processes before it starts no further batch. Ticks do the rest."""


def run_agenda(state: MachineState) -> None:
    table, work = state.workflows, 0
    for seq in table.take_due_alarms(state.clock_ms) if table.alarms else ():
        table.schedule(seq, state.next_sequence())
    while table.agenda and work < ENTRY_WORK_MAX:
        owner = table.take_next()
        if isinstance(owner, Durable) and stopped_calls.comes_first(owner):
            work += 1 + stopped_calls.advance(state, owner)
        elif isinstance(owner, Durable) and owner.rewind is not None:
            work += 1 + rewinding.advance(state, owner, owner.rewind)
        else:
            work += 1 + _PASSES[owner.phase](state, owner)


def _revive(state: MachineState, owner: Composite) -> int:
    visits = next_slice(owner)
    for _ in visits:
        child = next_child(state, owner)
        record = None if child.task_id in state.live_tasks else ended_member(state, child.task_id)
        if record is None or record.state == COMPLETED:
            continue
        if not (owner.keeps_cancels and was_cancelled_singly(owner, record)):
            # If it is refused, the run fails again.
            revive_member(
                state, child.task_id, record, restart=owner.is_restarting, is_implied=owner.keeps_cancels
            )
    if not continue_later(state, owner):
        if membership(state.live_tasks[owner.task_id])[1].is_started:
            state.begin_run(owner)
        else:
            state.begin_phase(owner, IDLE)
    return len(visits)


def _run(state: MachineState, owner: Composite) -> int:
    """Start members: those of a group all at once, and those of a chain when the previous one completes."""
    task = state.live_tasks[owner.task_id]
    extras, own = membership(task)
    if extras.missing > 1:  # it is held, and awaits a task
        return 0
    if extras.dependencies and not owner.members:
        return awaited_tasks.take_result(state, task) // BYTES_PER_WORK
    visits, visits_max = 0, len(next_slice(owner))
    while owner.cursor < owner.members and not (owner.role == CHAIN and (owner.active or owner.failed_id)):
        if visits == visits_max:
            continue_later(state, owner)
            return visits
        visits += 1
        child = next_child(state, owner)
        live = state.live_tasks.get(child.task_id)
        if live is None:
            if (record := ended_member(state, child.task_id)).state != COMPLETED:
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
    """Concatenate the next batch of a group's results, and complete the group after the last.

    Between batches they are kept as chunks.

    Results that are too large for that are only measured, and the group's result is a reference.
    """
    table, task = state.workflows, state.live_tasks[owner.task_id]
    may_refer = state.version >= LARGE_RESULTS_VERSION
    bytes_max = GROUP_RESULTS_BYTES_MAX if may_refer else PASSED_RESULT_BYTES_MAX
    results = MemberResults(table, state.find_ended, state.find_result)
    values = [] if owner.collected_bytes else [array_header(owner.members)]
    size, is_paused = sum(map(len, values)), False
    for _ in next_slice(owner):
        if is_paused := owner.tolerates_failures and _is_next_winding_down(state, owner):
            break
        values.append(results.value_of(owner, next_child(state, owner), state.version))
        size += whole_size(values[-1]) if may_refer else len(values[-1])
        if owner.collected_bytes + size > bytes_max:
            owner.failed_id = owner.task_id
            owner.failure = (
                f"the results of a group of {owner.members:,} are too large to pass on: the limit is"
                f" {bytes_max:,} bytes in total; store them elsewhere and return references"
            )
            _fail(state, owner, task)
            return ENTRY_WORK_MAX
        if size > PASSED_RESULT_BYTES_MAX:
            break
    is_whole = owner.collected_bytes + size <= PASSED_RESULT_BYTES_MAX
    work = len(values) + size // BYTES_PER_WORK
    if is_paused or continue_later(state, owner):
        if is_whole:
            table.rows[rows.chunk_key(owner.seq, owner.chunks)] = b"".join(values)
            owner.chunks += 1
        owner.collected_bytes += size
        return work
    if not is_whole:
        return work + _complete(state, task, Reference(owner.task_id, owner.collected_bytes + size).pack())
    chunks = [table.require(rows.chunk_key(owner.seq, number)) for number in range(owner.chunks)]
    return len(values) + _complete(state, task, b"".join(chunks + values))


def _is_next_winding_down(state: MachineState, group: Composite) -> bool:
    """Whether the next member to collect is still stopping or compensating.

    A failure is passed on only after its compensations. The member then schedules the group again.
    """
    child = state.workflows.child(group.seq, group.cursor)
    return state.workflows.is_winding_down(ended_member(state, child.task_id))


def _complete(state: MachineState, task: LiveTask, result: bytes) -> int:
    state.store_member_result(task, result)
    finish_task(state, task, COMPLETED)
    return len(result) // BYTES_PER_WORK


def _fail(state: MachineState, owner: Composite, task: LiveTask) -> None:
    reason = owner.failure + send_handlers(state, owner)
    membership(task)[0].cause_id = owner.cause_id
    finish_task(state, task, DEAD_LETTER, reason=reason)


_PASSES: dict[int, Callable[[MachineState, Any], int]] = {
    rows.IDLE: lambda state, owner: 0,
    rows.REVIVING: _revive,
    rows.RUNNING: _run,
    rows.COLLECTING: _collect,
    rows.CANCELLING: cleanup.cancel,
    rows.FINISHING: finishing.await_children,
    rows.DRAINING: cleanup.drain,
    rows.COMPENSATING: compensate,
    rows.MARKING: cleanup.mark_members,
    rows.RESETTING: cleanup.reset,
    rows.DELETING: cleanup.delete,
}
"""The function that does each phase's work. It processes one batch, and returns how much work that was."""
