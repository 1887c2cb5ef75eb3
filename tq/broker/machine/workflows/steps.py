"""Stores the steps of a task, and handles the command that saves a step's outcome."""

from __future__ import annotations

from tq.broker.machine.commands import RecordStep
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.versions import STEP_RESETS_ERRORS_VERSION
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.owners import find_saver
from tq.broker.machine.workflows.rows import Durable, StepRecord
from tq.errors import BadRequest, PayloadTooLarge, TqError
from tq.limits import STEPS_BYTES_MAX, STEPS_MAX
from tq.messages import Step, StepRef
from tq.messages.workflows import COMPENSATION, DONE, FAILED, STEP, WAITING
from tq.task import COMPLETED


def find_step(state: MachineState, owner: Durable, kind: int, ref: StepRef) -> int | None:
    return state.workflows.number(rows.name_key(owner.seq, kind, ref.name, ref.occurrence))


def check_step_limit(owner: Durable) -> BadRequest | None:
    if owner.reached < STEPS_MAX:
        return None
    return BadRequest(f"a task can have {STEPS_MAX:,} steps, sleeps, calls and waits; continue in a new task")


def add_step(state: MachineState, owner: Durable, step: StepRecord) -> int:
    """Store a new step and return its number."""
    number = owner.steps
    owner.steps += 1
    name_key = rows.name_key(owner.seq, step.kind, step.name, step.occurrence)
    state.workflows.rows[name_key] = rows.pack_small(number)
    state.workflows.write_step(owner, number, step)
    if step.is_awaited:
        on_reached(state, owner, number)
    return number


def step_view(step: StepRecord, value: bytes | None = None, unread_signals: int = 0) -> Step:
    """Leaves out the function, which only a replay needs, so that the usual reply stays short."""
    return Step(
        step.kind,
        step.name,
        step.occurrence,
        step.state,
        value,
        step.value_bytes,
        step.created_ms,
        step.ended_ms,
        step.due_ms,
        step.child_id or None,
        step.error,
        step.is_awaited,
        False,
        "",
        unread_signals,
    )


def with_child_outcome(step: StepRecord, child: EndedRecord) -> StepRecord:
    """Return a call or compensation as a timeline shows it. A compensation begins when it is sent."""
    if step.state != WAITING:
        return step
    if step.kind == COMPENSATION:
        step = step._replace(created_ms=child.created_ms)
    if child.state == COMPLETED:
        return step._replace(state=DONE, ended_ms=child.ended_ms)
    return step._replace(state=FAILED, ended_ms=child.ended_ms, error=child.reason)


def on_reached(state: MachineState, owner: Durable, number: int) -> None:
    owner.reached += 1
    _on_progress(state, owner, number)


def _on_progress(state: MachineState, owner: Durable, number: int) -> None:
    """The limits on retries and crashes are for a task that gets nowhere, however long it runs."""
    owner.last_reached, owner.failed_calls = number, ()
    if owner.stopping_token:
        return
    task = state.live_tasks[owner.task_id]
    counters = task.counters
    if counters.crashes or counters.leases_lost:
        counters = counters._replace(crashes=0, leases_lost=0)
    if (counters.errors or counters.timeouts) and state.version >= STEP_RESETS_ERRORS_VERSION:
        counters = counters._replace(errors=0, timeouts=0)
    if counters is not task.counters:
        task.counters = counters
        state.touched[task.seq] = task


def check_value(owner: Durable, value: bytes) -> PayloadTooLarge | None:
    if owner.value_bytes + len(value) <= STEPS_BYTES_MAX:
        return None
    return PayloadTooLarge(
        f"the step results and signals of a task can take {STEPS_BYTES_MAX:,} bytes in total;"
        " store large values elsewhere and keep references"
    )


def store_value(state: MachineState, owner: Durable, number: int, value: bytes) -> None:
    owner.value_bytes += len(value)
    state.workflows.rows[rows.value_key(owner.seq, number)] = value


def record_step(state: MachineState, command: RecordStep) -> Step | TqError:
    """A result is final. A failure, whether saved or withdrawn, gives way to the step's next outcome."""
    ref, value, function, outcome, error, closes_signals, successor_id, emitted, duration_ms = command
    owner = find_saver(state, ref)
    if isinstance(owner, TqError):
        return owner
    table, now_ms = state.workflows, state.clock_ms
    if successor_id:
        owner.successor_id = successor_id
    number = find_step(state, owner, STEP, ref)
    earlier = None if number is None else table.step(owner.seq, number)
    if number is not None and earlier is not None and earlier.state == DONE:
        return step_view(earlier, table.require(rows.value_key(owner.seq, number)), owner.unread_signals)
    if refusal := (check_step_limit(owner) if earlier is None else None) or check_value(owner, value):
        return refusal
    began_ms = now_ms - duration_ms if duration_ms or earlier is None else earlier.created_ms
    step = StepRecord(
        STEP,
        ref.name,
        ref.occurrence,
        began_ms,
        outcome,
        now_ms,
        0,
        len(value),
        error=error,
        function=function,
    )
    if emitted:
        step = step._replace(emitted=emitted)
        owner.value_bytes += len(emitted)
    if number is None or earlier is None:
        number = add_step(state, owner, step)
    else:
        owner.value_bytes -= earlier.value_bytes
        error = "" if outcome == DONE else error or earlier.error
        step = table.write_step(owner, number, step._replace(error=error))
        if outcome == DONE:
            _on_progress(state, owner, number)
    store_value(state, owner, number, value)
    if closes_signals:
        owner.refuses_signals = True
    return step_view(step, value, owner.unread_signals)


HANDLERS: CommandHandlers = {RecordStep: record_step}
