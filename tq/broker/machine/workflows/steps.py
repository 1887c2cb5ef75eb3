"""Commands that save steps, wait for them and deliver signals."""

from __future__ import annotations

from tq.broker.machine.commands import AddSignal, RecordStep, WaitForStep
from tq.broker.machine.records import LiveTask, TaskExtras
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.resume import revive_member
from tq.broker.machine.workflows.rows import Durable, StepRecord
from tq.broker.machine.workflows.waits import open_wait, wake
from tq.errors import BadRequest, InvalidStatus, LeaseLost, PayloadTooLarge, TaskNotFound, TqError
from tq.ids import to_text
from tq.limits import SIGNALS_MAX, STEPS_BYTES_MAX, STEPS_MAX
from tq.messages import Step, StepRef, TaskRef
from tq.messages.workflows import CALL, DONE, FAILED, SIGNAL, SLEEP, STEP, TASK, TIMED_OUT, WAITING
from tq.task import COMPLETED, STATUS_OF_STATE


def find_leased(state: MachineState, task_id: bytes, token: int) -> LiveTask | LeaseLost:
    task = state.live_tasks.get(task_id)
    if task is None or task.lease is None or task.lease.token != token:
        return LeaseLost(f"this attempt no longer holds the lease of task {to_text(task_id)}")
    return task


def durable_of(state: MachineState, task: LiveTask) -> Durable:
    """Return the task's owner row, which is created on first use."""
    table = state.workflows
    extras = task.extras = task.extras or TaskExtras()
    if not extras.is_owner:
        extras.is_owner = True
        state.touched[task.seq] = task
        parent_seq = 0 if extras.member is None else extras.member.parent_seq
        origin_seq = table.owner(parent_seq).origin_seq if parent_seq else task.seq
        table.add_owner(Durable(TASK, task.task_id, task.seq, parent_seq, origin_seq))
    return table.durable(task.seq)


def find_step(state: MachineState, owner: Durable, kind: int, ref: StepRef) -> int | None:
    return state.workflows.number(rows.name_key(owner.seq, kind, ref.name, ref.occurrence))


def check_step_limit(owner: Durable) -> BadRequest | None:
    if owner.reached < STEPS_MAX:
        return None
    return BadRequest(f"a task can have {STEPS_MAX:,} steps, sleeps, calls and waits; continue in a new task")


def add_step(state: MachineState, task: LiveTask, owner: Durable, step: StepRecord) -> int:
    """Store a new step and return its number."""
    number = owner.steps
    owner.steps += 1
    state.workflows.rows[rows.name_key(owner.seq, step.kind, step.name, step.occurrence)] = rows.pack(number)
    _write(state, owner, number, step)
    if step.is_awaited:
        _on_progress(state, task, owner, number)
    return number


def step_view(step: StepRecord, value: bytes | None = None) -> Step:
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
    )


def _write(state: MachineState, owner: Durable, number: int, step: StepRecord) -> StepRecord:
    state.workflows.rows[rows.step_key(owner.seq, number)] = rows.pack(step)
    return step


def _on_progress(state: MachineState, task: LiveTask, owner: Durable, number: int) -> None:
    """The crash limit is for a task that gets nowhere, and a long workflow meets many deploys."""
    owner.reached, owner.last_reached = owner.reached + 1, number
    if task.counters.crashes or task.counters.leases_lost:
        task.counters = task.counters._replace(crashes=0, leases_lost=0)
        state.touched[task.seq] = task


def _check_value(owner: Durable, value: bytes) -> PayloadTooLarge | None:
    if owner.value_bytes + len(value) <= STEPS_BYTES_MAX:
        return None
    return PayloadTooLarge(
        f"the step results and signals of a task can take {STEPS_BYTES_MAX:,} bytes in total;"
        " store large values elsewhere and keep references"
    )


def _store_value(state: MachineState, owner: Durable, number: int, value: bytes) -> None:
    owner.value_bytes += len(value)
    state.workflows.rows[rows.value_key(owner.seq, number)] = value


def record_step(state: MachineState, command: RecordStep) -> Step | TqError:
    ref, value = command
    task = find_leased(state, ref.task_id, ref.token)
    if isinstance(task, TqError):
        return task
    table, owner, now_ms = state.workflows, durable_of(state, task), state.clock_ms
    number = find_step(state, owner, STEP, ref)
    if number is not None:
        return step_view(table.step(owner.seq, number), table.require(rows.value_key(owner.seq, number)))
    if refusal := check_step_limit(owner) or _check_value(owner, value):
        return refusal
    step = StepRecord(STEP, ref.name, ref.occurrence, now_ms, DONE, now_ms, 0, len(value))
    _store_value(state, owner, add_step(state, task, owner, step), value)
    return step_view(step, value)


def wait_for_step(state: MachineState, command: WaitForStep) -> Step | TqError:
    ref, kind, timeout_ms = command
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
        number = add_step(state, task, owner, step)
    view = _outcome(state, task, owner, number)
    if view.state == WAITING:
        open_wait(owner, ref.token, number)
    return view


def _outcome(state: MachineState, task: LiveTask, owner: Durable, number: int) -> Step:
    table = state.workflows
    step = table.step(owner.seq, number)
    if step.kind == CALL:
        return call_outcome(state, owner, number)
    if not step.is_awaited:
        step = _write(state, owner, number, step._replace(is_awaited=True))
        _on_progress(state, task, owner, number)
    step = _apply_deadline(state, owner, number, step)
    return step_view(step, table.read(rows.value_key(owner.seq, number)))


def _apply_deadline(state: MachineState, owner: Durable, number: int, step: StepRecord) -> StepRecord:
    if step.state != WAITING or not 0 < step.due_ms <= state.clock_ms:
        return step
    end = DONE if step.kind == SLEEP else TIMED_OUT
    return _write(state, owner, number, step._replace(state=end, ended_ms=step.due_ms))


def call_outcome(state: MachineState, owner: Durable, number: int) -> Step:
    """Report the child's state, reviving a failed child if its caller has been retried manually since."""
    step = state.workflows.step(owner.seq, number)
    if step.is_final_failure(owner):
        return step_view(step)
    record = state.find_ended(step.child_id)
    if record is not None and record.state == COMPLETED:
        result = state.find_result(step.child_seq)
        step = step._replace(state=DONE, ended_ms=record.ended_ms, value_bytes=len(result), error="")
        return step_view(_write(state, owner, number, step), result)
    if record is not None and step.retries < owner.retries:
        revive_member(state, step.child_id, record)
    if record is None or step.child_id in state.live_tasks:
        step = step._replace(state=WAITING, ended_ms=0, error="")
    else:
        step = step._replace(
            state=FAILED, ended_ms=record.ended_ms, error=record.reason, failed_at=owner.reached
        )
    return step_view(_write(state, owner, number, step._replace(retries=owner.retries)))


def add_signal(state: MachineState, command: AddSignal) -> TaskRef | TqError:
    """Give the value to the name's first occurrence that has neither a signal nor a passed deadline."""
    task_id, name, signal_id, value = command
    table, task = state.workflows, state.live_tasks.get(task_id)
    found = task or state.find_ended(task_id)
    if found is None:
        return TaskNotFound(f"no task {to_text(task_id)}")
    if table.read(rows.signal_id_key(found.seq, signal_id)) is not None:
        return TaskRef(task_id, found.state)
    if task is None:
        return InvalidStatus(
            f"task {to_text(task_id)} ended as {STATUS_OF_STATE[found.state]} and takes no signals"
        )
    if task.extras is not None and task.extras.member is not None and task.extras.member.role != TASK:
        return InvalidStatus(f"task {to_text(task_id)} is a chain or group; signal the member that waits")
    owner = durable_of(state, task)
    if owner.signals == SIGNALS_MAX:
        return BadRequest(f"task {to_text(task_id)} has received {SIGNALS_MAX:,} signals, which is the limit")
    if refusal := _check_value(owner, value):
        return refusal
    number, step = _next_receiver(state, task, owner, name)
    received = step._replace(state=DONE, ended_ms=state.clock_ms, value_bytes=len(value), signal_id=signal_id)
    _write(state, owner, number, received)
    _store_value(state, owner, number, value)
    table.rows[rows.signal_id_key(owner.seq, signal_id)] = rows.pack(number)
    table.rows[rows.last_signal_key(owner.seq, name)] = rows.pack(step.occurrence)
    owner.signals += 1
    wake(state, owner, number)
    return TaskRef(task_id, task.state)


def _next_receiver(state: MachineState, task: LiveTask, owner: Durable, name: str) -> tuple[int, StepRecord]:
    table = state.workflows
    occurrence = (table.number(rows.last_signal_key(owner.seq, name)) or 0) + 1
    while (number := table.number(rows.name_key(owner.seq, SIGNAL, name, occurrence))) is not None:
        step = _apply_deadline(state, owner, number, table.step(owner.seq, number))
        if step.state == WAITING:
            return number, step
        occurrence += 1
    step = StepRecord(SIGNAL, name, occurrence, state.clock_ms, is_awaited=False)
    return add_step(state, task, owner, step), step


HANDLERS: CommandHandlers = {RecordStep: record_step, WaitForStep: wait_for_step, AddSignal: add_signal}
