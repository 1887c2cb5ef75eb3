"""The command that sends a signal to a task."""

from tq.broker.machine.commands import AddSignal
from tq.broker.machine.old_data import INBOX_VERSION, PLAIN_SIGNALS_VERSION
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows import inboxes, rows
from tq.broker.machine.workflows.missed_signals import note_starting_signal
from tq.broker.machine.workflows.owners import durable_of
from tq.broker.machine.workflows.rows import Durable, StepRecord
from tq.broker.machine.workflows.steps import check_size, name_step, store_value
from tq.broker.machine.workflows.waits import wake
from tq.errors import BadRequest, BrokerUnavailable, InvalidStatus, TaskNotFound, TqError
from tq.messages import TaskRef
from tq.messages.workflows import DONE, SIGNAL, TASK, WAITING
from tq.model.ids import to_text
from tq.model.limits import SIGNALS_MAX
from tq.model.task import COMPLETED, STATUS_OF_STATE

RETRY_MS = 100


def add_signal(state: MachineState, command: AddSignal) -> TaskRef | TqError:
    task_id, name, signal_id, value, is_forwarded, is_asked, may_start = command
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
    if refusal := _check_receiver(owner) or check_size(owner, len(value)):
        return refusal
    owner.signals += 1
    if not is_asked and state.version >= PLAIN_SIGNALS_VERSION:
        owner.has_plain_signal = True
    if state.version >= INBOX_VERSION:
        arrival = inboxes.Arrival(state.clock_ms, owner.signals, name, signal_id, is_asked)
        unread_before = owner.unread_signals
        inboxes.deliver(state, owner, arrival, value)
        if may_start and owner.unread_signals > unread_before:
            note_starting_signal(owner, name)
    else:
        _bind_to_occurrence(state, owner, command)
    return TaskRef(task_id, task.state)


def _find_closed(state: MachineState, task: LiveTask | EndedRecord) -> Durable | None:
    """Return a task's `Durable` row if the task refuses signals, having closed or forwarded them."""
    is_owner = task.is_owner if isinstance(task, EndedRecord) else task.extras and task.extras.is_owner
    owner = state.workflows.owner(task.seq) if is_owner else None
    return owner if isinstance(owner, Durable) and owner.refuses_signals and not owner.is_restarting else None


def _redirect(state: MachineState, closed: Durable, is_forwarded: bool) -> TaskRef | TqError:
    """Find where a signal for a closed task goes.

    A forwarded signal waits until the task has handed on the older ones, so that the order holds.
    """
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
    if owner.closing_wait is not None:
        return InvalidStatus(f"{task} was idle and has closed, so it takes no more signals")
    if owner.signals - owner.earlier_signals >= SIGNALS_MAX:
        return BadRequest(f"{task} has received {SIGNALS_MAX:,} signals, which is the limit")
    return None


def _bind_to_occurrence(state: MachineState, owner: Durable, command: AddSignal) -> None:
    """Give a signal to the first wait for its name that is still open, as cluster version 3 did.

    That is a wait with neither a signal nor a passed deadline.
    """
    _, name, signal_id, value = command[:4]
    table = state.workflows
    number, step = _next_receiver(state, owner, name)
    received = step._replace(state=DONE, ended_ms=state.clock_ms, value_bytes=len(value), signal_id=signal_id)
    table.write_step(owner, number, received)
    store_value(state, owner, number, value)
    table.rows[rows.signal_id_key(owner.seq, signal_id)] = rows.pack(number)
    table.rows[rows.last_signal_key(owner.seq, name)] = rows.pack(step.occurrence)
    wake(state, owner, number)


def _next_receiver(state: MachineState, owner: Durable, name: str) -> tuple[int, StepRecord]:
    table = state.workflows
    occurrence = (table.number(rows.last_signal_key(owner.seq, name)) or 0) + 1
    while (number := table.number(rows.name_key(owner.seq, SIGNAL, name, occurrence))) is not None:
        step = inboxes.apply_deadline(state, owner, number, table.step(owner.seq, number))
        if step.state == WAITING:
            return number, step
        occurrence += 1
    step = StepRecord(SIGNAL, name, occurrence, state.clock_ms, is_awaited=False)
    name_step(state, owner, owner.steps, step)
    owner.steps += 1
    return owner.steps - 1, step


HANDLERS: CommandHandlers = {AddSignal: add_signal}
