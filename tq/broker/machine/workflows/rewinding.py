"""Discards a task's steps from one on, when it continues as new or is retried from a step.

It cancels and deletes the children of those steps. Then it walks the rows, and moves each that stays down
over those that it has removed. Only unread signals and the compensations of earlier calls move, and nothing
refers to them by number. The task accepts signals meanwhile: their rows are appended, and move in turn.

Other passes cannot read rows with a gap between them. So this one is never replaced: if the task is
cancelled, restarted or deleted, the pass of that phase follows it.
"""

from collections.abc import Callable

from tq.broker.machine.state import MachineState
from tq.broker.machine.timeline import note_discarded_step
from tq.broker.machine.workflows import inboxes, members, past_signals, rows, signal_queues
from tq.broker.machine.workflows.cleanup import INBOXES_PER_VISIT
from tq.broker.machine.workflows.left_work import on_call_left_behind
from tq.broker.machine.workflows.members import (
    BYTES_PER_WORK,
    cancel_member,
    drop_member,
    ended_member,
    release_hold,
)
from tq.broker.machine.workflows.rows import IDLE, Durable, Rewind, StepRecord
from tq.broker.machine.workflows.steps import release_value, void_step, with_child_outcome
from tq.messages.workflows import CALL, SIGNAL
from tq.model.ids import to_text
from tq.model.limits import RESTART_STEPS_KEPT_MAX, WAITS_MAX

SIGNAL_WORK = 4
"""The units of work that returning or moving a signal counts as. Processing one member is 1."""


def advance(state: MachineState, owner: Durable, rewind: Rewind) -> int:
    """Discard the next batch of a task's steps, and return how much work that was."""
    work = 0
    while work < members.SLICE_MEMBERS_MAX and not owner.is_deleting_member:
        if rewind.stage == len(_STAGES):
            _finish(state, owner, rewind)
            return work
        visited = _STAGES[rewind.stage](state, owner, rewind)
        rewind, cost = visited or (rewind._replace(stage=rewind.stage + 1, cursor=0), 0)
        owner.rewind = rewind
        work += cost
    if not owner.is_deleting_member:  # otherwise the member's pass puts this one back on the agenda
        state.continue_pass(owner)
    return work


def _next(rewind: Rewind, work: int = 1) -> tuple[Rewind, int]:
    return rewind._replace(cursor=rewind.cursor + 1), work


def _cancel_member(state: MachineState, owner: Durable, rewind: Rewind) -> tuple[Rewind, int] | None:
    if rewind.members + rewind.cursor == owner.members:
        return None
    child = state.workflows.child(owner.seq, rewind.members + rewind.cursor)
    cancel_member(state, child.task_id, f"its parent {to_text(owner.task_id)} went on without it")
    return _next(rewind)


def _note_step(state: MachineState, owner: Durable, rewind: Rewind) -> tuple[Rewind, int] | None:
    """Copy the last discarded steps to the task's timeline, newest first, as a restart does."""
    task = state.live_tasks.get(owner.task_id)
    if task is None or rewind.cursor:
        return None
    numbers = range(rewind.first, owner.steps)[-RESTART_STEPS_KEPT_MAX:]
    for number in reversed(numbers):
        step = state.workflows.step(owner.seq, number)
        if rewind.is_removed(number, step) or rewind.is_returned(number, step):
            child = state.find_ended(step.child_id) if step.child_id else None
            note_discarded_step(state, task, step if child is None else with_child_outcome(step, child))
    return _next(rewind, len(numbers))


def _delete_member(state: MachineState, owner: Durable, rewind: Rewind) -> tuple[Rewind, int] | None:
    """Delete one of the members that a rewind discards.

    Members go last to first and depth first, so that no task outlives its input.
    """
    if owner.members == rewind.members:
        return None
    owner.members -= 1
    child = state.workflows.child(owner.seq, owner.members)
    state.workflows.rows[rows.child_key(owner.seq, owner.members)] = None
    owner.is_deleting_member = drop_member(state, owner, child, ended_member(state, child.task_id))
    return rewind, 1


def _upgrade_inbox(state: MachineState, owner: Durable, rewind: Rewind) -> tuple[Rewind, int] | None:
    """Convert an inbox of an earlier version.

    Earlier versions refer to unread signals by number, so those cannot move yet.
    """
    if owner.has_queues or rewind.cursor == owner.steps:
        owner.has_inboxes = owner.has_queues = True
        return None
    step = state.workflows.step(owner.seq, rewind.cursor)
    if step.kind != SIGNAL:
        return _next(rewind)
    inbox = inboxes.load(state, owner, step.name)
    if not inbox.unread:
        return _next(rewind, 1 if owner.has_inboxes else WAITS_MAX // INBOXES_PER_VISIT)
    limit = members.SLICE_MEMBERS_MAX
    inboxes.store(state, owner, step.name, signal_queues.link_listed(state, owner, inbox, limit))
    return rewind, min(limit, len(inbox.unread))


def _visit_row(state: MachineState, owner: Durable, rewind: Rewind) -> tuple[Rewind, int] | None:
    number = rewind.cursor
    if number == owner.steps:
        return None
    step = state.workflows.step(owner.seq, number)
    work = (SIGNAL_WORK if step.kind == SIGNAL else 1) + len(step.signals) // INBOXES_PER_VISIT
    if rewind.is_removed(number, step):
        if rewind.is_continuing:
            on_call_left_behind(owner, number, step)
        work += _remove(state, owner, number, step)
        return rewind._replace(cursor=number + 1, holes=rewind.holes + 1), work
    if rewind.is_returned(number, step):
        inboxes.return_signal(state, owner, number, step)
        step = state.workflows.step(owner.seq, number)
        if rewind.is_removed(number, step):  # an earlier wait has received the signal
            return rewind._replace(dropped=rewind.dropped + 1), work
    elif number < rewind.first and number in owner.void_steps:
        _release_name(state, owner, number, step)
        void_step(state, owner, number, step)
    elif step.kind == CALL and step.has_failed and step.failed_at < rewind.reached:
        # The failure stays final, although the steps that made it so may be gone.
        state.workflows.write_step(owner, number, step._replace(failed_at=0))
    elif rewind.is_continuing:
        step = state.workflows.write_step(owner, number, _renumbered(state, owner, step))
    if rewind.holes:
        _move(state, owner, number, number - rewind.holes, step)
        work += max(step.value_bytes, 0) // BYTES_PER_WORK
    return _next(rewind, work)


def _remove(state: MachineState, owner: Durable, number: int, step: StepRecord) -> int:
    """Delete a step's rows. Return the extra work of remembering its signal, if it has one."""
    table, seq = state.workflows, owner.seq
    release_value(state, owner, number, step)
    table.rows[rows.step_key(seq, number)] = None
    _release_name(state, owner, number, step)
    return past_signals.remember(state, owner, step) if step.signal_id else 0


def _release_name(state: MachineState, owner: Durable, number: int, step: StepRecord) -> None:
    """Delete the index entry of a step's name, unless the step was emptied and another has the name now."""
    name_key = rows.name_key(owner.seq, step.kind, step.name, step.occurrence)
    if not owner.void_steps or state.workflows.number(name_key) == number:
        state.workflows.rows[name_key] = None
    if step.kind == SIGNAL:
        inboxes.delete_if_empty(state, owner, step)


def _renumbered(state: MachineState, owner: Durable, step: StepRecord) -> StepRecord:
    """Return an unread signal with a new occurrence, so that those of its name count from 1 again."""
    inbox = inboxes.load(state, owner, step.name)
    occurrence = 1 if inbox.first == step.signal_id else inbox.last_occurrence + 1
    inboxes.store(state, owner, step.name, inbox._replace(last_occurrence=occurrence))
    return step._replace(occurrence=occurrence)


def _move(state: MachineState, owner: Durable, number: int, to: int, step: StepRecord) -> None:
    table, seq = state.workflows, owner.seq
    table.write_step(owner, to, step)
    table.rows[rows.step_key(seq, number)] = None
    if step.signal_id:
        table.rows[rows.value_key(seq, to)] = table.require(rows.value_key(seq, number))
        table.rows[rows.value_key(seq, number)] = None
        table.rows[rows.signal_id_key(seq, step.signal_id)] = rows.pack_small(to)


def _finish(state: MachineState, owner: Durable, rewind: Rewind) -> None:
    assert rewind.holes == rewind.dropped, "a rewind removes the rows that it has counted"
    owner.rewind = None
    owner.steps -= rewind.holes
    owner.reached -= rewind.holes
    owner.void_steps = _before(owner.void_steps, rewind.first)
    owner.unreceived_calls = _before(owner.unreceived_calls, rewind.first)
    owner.uncompensated_calls = _before(owner.uncompensated_calls, rewind.first)
    task = state.live_tasks.get(owner.task_id)
    if task is None or owner.phase != IDLE:
        state.continue_pass(owner)
        return
    member = None if task.extras is None else task.extras.member
    if member is None or member.is_started:
        release_hold(state, task)


def _before(numbers: tuple[int, ...], first: int) -> tuple[int, ...]:
    return tuple([each for each in numbers if each < first])


_STAGES: tuple[Callable[[MachineState, Durable, Rewind], tuple[Rewind, int] | None], ...] = (
    _cancel_member,
    _note_step,
    _delete_member,
    _upgrade_inbox,
    _visit_row,
)
"""The stages of discarding steps, in order.

Each handles one item and returns its progress and work, or None if it is done.
"""
