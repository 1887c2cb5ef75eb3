"""Finds the `Durable` row, which holds the state of its steps, of a task that sends a request."""

from tq.broker.machine.old_data import INBOX_VERSION, SIGNAL_QUEUES_VERSION
from tq.broker.machine.records import Lease, LiveTask, TaskExtras
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.rows import COLLECTING, DRAINING, Durable, Owner
from tq.errors import LeaseLost
from tq.messages import StepRef
from tq.messages.workflows import TASK
from tq.model.ids import to_text


def find_leased(state: MachineState, task_id: bytes, token: int) -> LiveTask | LeaseLost:
    task = state.live_tasks.get(task_id)
    if task is None or task.lease is None or task.lease.token != token:
        return LeaseLost(f"this attempt no longer holds the lease of task {to_text(task_id)}")
    return task


def find_saver(state: MachineState, ref: StepRef) -> Durable | LeaseLost:
    """Return the `Durable` row of the task that saves a step, or LeaseLost.

    A cancelled attempt may save until it is settled, so that what it has done can be compensated.
    """
    task = find_leased(state, ref.task_id, ref.token)
    if isinstance(task, LiveTask):
        return durable_of(state, task)
    return state.workflows.find_stopping(ref.task_id, ref.token) or task


def durable_of(state: MachineState, task: LiveTask) -> Durable:
    """Return the `Durable` row that holds the state of a task's steps, and create it on first use."""
    table = state.workflows
    extras = task.extras = task.extras or TaskExtras()
    if not extras.is_owner:
        extras.is_owner = True
        state.touched[task.seq] = task
        parent_seq = 0 if extras.member is None else extras.member.parent_seq
        origin_seq = table.owner(parent_seq).origin_seq if parent_seq else task.seq
        add_durable(state, task.task_id, task.seq, parent_seq, origin_seq)
    return table.durable(task.seq)


def add_durable(state: MachineState, task_id: bytes, seq: int, parent_seq: int, origin_seq: int) -> None:
    owner = Durable(TASK, task_id, seq, parent_seq, origin_seq)
    owner.has_inboxes = state.version >= INBOX_VERSION
    owner.has_queues = state.version >= SIGNAL_QUEUES_VERSION
    state.workflows.add_owner(owner)


def begin_stopping(state: MachineState, task: LiveTask, lease: Lease) -> None:
    """Delay the compensations of a cancelled task, and of those above it, until its attempt has stopped."""
    durable_of(state, task).stopping_token = lease.token
    if task.extras is not None and task.extras.flow is not None:
        state.flow.keep_order(task)
    state.workflows.rows[rows.stopping_key(task.task_id, lease.token)] = rows.pack(task.seq)


def skip_compensations(state: MachineState, task: LiveTask) -> str:
    """Mark a task for a cancel without compensation. Return the text to append to its reason."""
    if task.extras is None or not task.extras.is_owner:
        return ""
    state.workflows.owner(task.seq).skips_compensations = True
    return ", without compensation"


def continue_waiting_parent(state: MachineState, owner: Owner) -> None:
    """Schedule the parent's work again, since it may be waiting for this member to stop and compensate."""
    if owner.parent_seq and (parent := state.workflows.owner(owner.parent_seq)).phase in (
        DRAINING,
        COLLECTING,
    ):
        state.continue_pass(parent)
