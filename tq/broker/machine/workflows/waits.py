"""Suspends a task that waits for its steps, and wakes it."""

from tq.broker.machine.effects import WaitDecided
from tq.broker.machine.old_data import ALL_WAITS_VERSION
from tq.broker.machine.records import Lease, LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.timeline import note_suspension
from tq.broker.machine.workflows.left_work import on_run_ended
from tq.broker.machine.workflows.rows import Durable, StepRecord
from tq.messages.workflows import CALL, SLEEP
from tq.model.limits import WAITS_MAX
from tq.model.task import BLOCKED, SCHEDULED

DISPLACED_MAX = 10
"""How many entries at the end of a task's full list of waits are searched for a call to drop from it.

A sleep or a wait for a signal then takes that call's place.
"""


def open_wait(state: MachineState, owner: Durable, token: int, number: int) -> None:
    """Note that the attempt with this lease token is about to wait for a step."""
    if owner.token != token:
        owner.token, owner.waits, owner.is_woken = token, (), False
        owner.has_more_waits, owner.more_due_ms = False, 0
    if number in owner.waits:
        return
    if len(owner.waits) < WAITS_MAX:
        owner.waits += (number,)
    elif state.version >= ALL_WAITS_VERSION:
        _add_to_full_list(state, owner, number)


def _add_to_full_list(state: MachineState, owner: Durable, number: int) -> None:
    """Add a wait to a task whose list of waits is full.

    From now on any outcome wakes the task. Sleeps and signals stay listed, for operators to find.
    """
    table = state.workflows
    unlisted = table.step(owner.seq, number)
    for other in reversed(owner.waits[-DISPLACED_MAX:]) if unlisted.kind != CALL else ():
        if (step := table.step(owner.seq, other)).kind == CALL:
            close_wait(owner, other)
            owner.waits, unlisted = (number, *owner.waits), step
            break
    owner.has_more_waits = True
    owner.more_due_ms = min(filter(None, (owner.more_due_ms, deadline_ms(unlisted))), default=0)


def deadline_ms(step: StepRecord) -> int:
    """Return a wait's deadline. No deadline applies to a call whose child has failed and is winding down."""
    return 0 if step.kind == CALL and step.ended_ms else step.due_ms


def close_wait(owner: Durable, number: int) -> None:
    owner.waits = tuple([each for each in owner.waits if each != number])


def has_open_wait(state: MachineState, task: LiveTask, lease: Lease) -> bool:
    """Whether the attempt with this lease is about to be suspended."""
    is_owner = task.extras is not None and task.extras.is_owner
    return is_owner and state.workflows.durable(task.seq).token == lease.token


def undo_attempt(state: MachineState, task: LiveTask, lease: Lease) -> None:
    """Stop counting a run as an attempt, because it ended in a wait or to continue as new."""
    extras = task.extras
    assert extras is not None, "an owner has extras"
    note_suspension(state, task, lease)
    on_run_ended(state.workflows.durable(task.seq), lease.token)
    state.suspended.append((task, lease))
    task.attempts -= 1
    extras.expires_at_ms = 0  # it has started, though its attempts no longer show it
    if extras.flow is not None:
        state.flow.keep_order(task)


def suspend(state: MachineState, task: LiveTask, lease: Lease) -> bool:
    """Suspend a task until one of its waits ends, without counting the run as an attempt.

    Its lease must have been released.

    Returns False if the attempt opened no wait.
    """
    extras = task.extras
    if extras is None or not has_open_wait(state, task, lease):
        return False
    owner = state.workflows.durable(task.seq)
    undo_attempt(state, task, lease)
    deadlines = [deadline_ms(state.workflows.step(task.seq, number)) for number in owner.waits]
    owner.due_ms = min(filter(None, (*deadlines, owner.more_due_ms)), default=0)
    if owner.is_woken or not owner.waits or 0 < owner.due_ms <= state.clock_ms:
        owner.waits = ()
        state.requeue(task)
    elif owner.due_ms:
        state.wait_until(task, SCHEDULED, owner.due_ms)
    else:
        extras.is_held, extras.missing = True, 1
        state.transition(task, BLOCKED)
    return True


def is_suspended(task: LiveTask, owner: Durable) -> bool:
    """Whether a task is suspended at a wait.

    A snoozed task can have waits left from an earlier attempt, but not their deadline.
    """
    return bool(owner.waits) and task.state in (BLOCKED, SCHEDULED) and task.due_ms == owner.due_ms


def find_suspended(state: MachineState, task: LiveTask) -> Durable | None:
    owner = state.workflows.owner(task.seq) if task.extras is not None and task.extras.is_owner else None
    return owner if isinstance(owner, Durable) and is_suspended(task, owner) else None


def wake(state: MachineState, owner: Durable, number: int) -> None:
    """Resume a suspended task if it waits for this step, which has just got its outcome."""
    if number not in owner.waits and not (owner.has_more_waits and owner.waits):
        return
    task = state.live_tasks[owner.task_id]  # finishing a task clears its waits
    if not is_suspended(task, owner):
        owner.is_woken = True
        state.effects.append(WaitDecided(owner.task_id))
        return
    assert task.extras is not None, "an owner has extras"
    owner.waits, task.extras.is_held, task.extras.missing = (), False, 0
    state.make_ready(task)


def end_sleeps(state: MachineState, task: LiveTask) -> None:
    """End the sleeps that a suspended task is waiting for, by making them due now."""
    table = state.workflows
    owner = table.durable(task.seq)
    for number in owner.waits:
        step = table.step(task.seq, number)
        if step.kind == SLEEP:
            due_ms = min(step.due_ms, state.clock_ms)
            table.write_step(owner, number, step._replace(due_ms=due_ms))
