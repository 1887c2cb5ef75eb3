"""Resolves the sleeps, calls and signal waits that a task asks about, and delivers signals."""

from __future__ import annotations

from tq.broker.machine.commands import AddSignal, WaitForStep
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.calls import call_outcome, mark_uncaught
from tq.broker.machine.workflows.owners import durable_of, find_leased
from tq.broker.machine.workflows.rows import Durable, StepRecord
from tq.broker.machine.workflows.steps import (
    add_step,
    check_step_limit,
    check_value,
    find_step,
    on_reached,
    step_view,
    store_value,
)
from tq.broker.machine.workflows.waits import open_wait, wake
from tq.errors import BadRequest, BrokerUnavailable, InvalidStatus, TaskNotFound, TqError
from tq.ids import to_text
from tq.limits import SIGNALS_MAX
from tq.messages import Step, TaskRef
from tq.messages.workflows import CALL, DONE, FAILED, SIGNAL, SLEEP, TASK, TIMED_OUT, WAITING
from tq.task import COMPLETED, STATUS_OF_STATE

RETRY_MS = 100


def wait_for_step(state: MachineState, command: WaitForStep) -> Step | TqError:
    ref, kind, timeout_ms, rejection, is_uncaught = command
    task = find_leased(state, ref.task_id, ref.token)
    if isinstance(task, TqError):
        return task
    owner = durable_of(state, task)
    number = find_step(state, owner, kind, ref)
    if number is None:
        if kind == CALL:
            return BadRequest(f"the call {ref.name!r} has no child; submit one with this step as its caller")
        if refusal := check_step_limit(owner):
            return refusal
        due_ms = state.clock_ms + max(timeout_ms, 0) if kind == SLEEP or timeout_ms >= 0 else 0
        step = StepRecord(kind, ref.name, ref.occurrence, state.clock_ms, due_ms=due_ms)
        number = add_step(state, owner, step)
    if is_uncaught and kind == CALL:
        mark_uncaught(state, owner, number)
    view = _outcome(state, owner, number, rejection)
    if view.state == WAITING:
        open_wait(owner, ref.token, number)
    return view._replace(unread_signals=owner.unread_signals) if owner.unread_signals else view


def _outcome(state: MachineState, owner: Durable, number: int, rejection: str) -> Step:
    table = state.workflows
    step = table.step(owner.seq, number)
    if step.kind == CALL:
        return call_outcome(state, owner, number)
    if not step.is_awaited:
        step = state.workflows.write_step(owner, number, step._replace(is_awaited=True))
        on_reached(state, owner, number)
    step = _apply_deadline(state, owner, number, step)
    if rejection and step.kind == SIGNAL and step.state == DONE:
        step = table.write_step(owner, number, step._replace(state=FAILED, error=rejection))
    return step_view(step, table.read(rows.value_key(owner.seq, number)))


def _apply_deadline(state: MachineState, owner: Durable, number: int, step: StepRecord) -> StepRecord:
    if step.state != WAITING or not 0 < step.due_ms <= state.clock_ms:
        return step
    end = DONE if step.kind == SLEEP else TIMED_OUT
    return state.workflows.write_step(owner, number, step._replace(state=end, ended_ms=step.due_ms))


def add_signal(state: MachineState, command: AddSignal) -> TaskRef | TqError:
    """Give the value to the name's first occurrence that has neither a signal nor a passed deadline."""
    task_id, name, signal_id, value, is_forwarded = command
    table, task = state.workflows, state.live_tasks.get(task_id)
    found = task or state.find_ended(task_id)
    if found is None:
        return TaskNotFound(f"no task {to_text(task_id)}")
    if table.read(rows.signal_id_key(found.seq, signal_id)) is not None:
        return TaskRef(task_id, found.state)
    if (closed := _find_closed(state, found)) and (task is not None or closed.successor_id):
        return _redirect(state, closed, is_forwarded)
    if task is None:
        return InvalidStatus(
            f"task {to_text(task_id)} ended as {STATUS_OF_STATE[found.state]} and takes no signals"
        )
    if task.extras is not None and task.extras.member is not None and task.extras.member.role != TASK:
        return InvalidStatus(f"task {to_text(task_id)} is a chain or group; signal the member that waits")
    owner = durable_of(state, task)
    if refusal := _check_receiver(owner) or check_value(owner, value):
        return refusal
    number, step = _next_receiver(state, owner, name)
    received = step._replace(state=DONE, ended_ms=state.clock_ms, value_bytes=len(value), signal_id=signal_id)
    state.workflows.write_step(owner, number, received)
    store_value(state, owner, number, value)
    table.rows[rows.signal_id_key(owner.seq, signal_id)] = rows.pack(number)
    table.rows[rows.last_signal_key(owner.seq, name)] = rows.pack(step.occurrence)
    owner.signals += 1
    wake(state, owner, number)
    return TaskRef(task_id, task.state)


def _find_closed(state: MachineState, task: LiveTask | EndedRecord) -> Durable | None:
    """Return the owner row of a task that has begun to hand its signals on."""
    is_owner = task.is_owner if isinstance(task, EndedRecord) else task.extras and task.extras.is_owner
    owner = state.workflows.owner(task.seq) if is_owner else None
    return owner if isinstance(owner, Durable) and owner.refuses_signals and not owner.is_restarting else None


def _redirect(state: MachineState, closed: Durable, is_forwarded: bool) -> TaskRef | TqError:
    """A forwarded signal waits until the task has handed on the older ones, so that the order holds."""
    task = f"task {to_text(closed.task_id)}"
    if is_forwarded and closed.successor_id:
        successor = state.live_tasks.get(closed.successor_id) or state.find_ended(closed.successor_id)
        return TaskRef(closed.successor_id, COMPLETED if successor is None else successor.state)
    if is_forwarded:
        return BrokerUnavailable(f"{task} is handing its signals on; try again", retry_after_ms=RETRY_MS)
    successor_text = f", {to_text(closed.successor_id)}" if closed.successor_id else ""
    return InvalidStatus(f"{task} takes no more signals; signal its successor{successor_text}")


def _check_receiver(owner: Durable) -> TqError | None:
    task = f"task {to_text(owner.task_id)}"
    if owner.is_restarting:
        return BrokerUnavailable(f"{task} is discarding its steps; try again", retry_after_ms=RETRY_MS)
    if owner.signals == SIGNALS_MAX:
        return BadRequest(f"{task} has received {SIGNALS_MAX:,} signals, which is the limit")
    return None


def _next_receiver(state: MachineState, owner: Durable, name: str) -> tuple[int, StepRecord]:
    table = state.workflows
    occurrence = (table.number(rows.last_signal_key(owner.seq, name)) or 0) + 1
    while (number := table.number(rows.name_key(owner.seq, SIGNAL, name, occurrence))) is not None:
        step = _apply_deadline(state, owner, number, table.step(owner.seq, number))
        if step.state == WAITING:
            return number, step
        occurrence += 1
    step = StepRecord(SIGNAL, name, occurrence, state.clock_ms, is_awaited=False)
    return add_step(state, owner, step), step


HANDLERS: CommandHandlers = {WaitForStep: wait_for_step, AddSignal: add_signal}
