"""Makes a task continue as new: it gets the payload that it has saved, and drops its steps."""

from tq.broker.machine.old_data import OPEN_CALLS_VERSION
from tq.broker.machine.progress import delete_progress
from tq.broker.machine.records import Lease, LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows, streams
from tq.broker.machine.workflows.inboxes import return_signal
from tq.broker.machine.workflows.rows import Durable, Rewind
from tq.broker.machine.workflows.waits import undo_attempt
from tq.broker.tables import Table
from tq.messages.workflows import CALL, DONE, NO_INPUT, SIGNAL, WAITING
from tq.model.task import NO_COUNTERS


def continue_as_new(state: MachineState, task: LiveTask, lease: Lease) -> bool:
    """Give a task the payload that it saved for `continue_as_new`, and begin to discard its steps.

    Its lease must have been released, and it cannot run until the steps are gone.

    Returns False if the attempt saved no next payload.
    """
    extras = task.extras
    owner = state.workflows.durable(task.seq) if extras is not None and extras.is_owner else None
    if extras is None or owner is None or owner.continuation is None or owner.continuation[0] != lease.token:
        return False
    payload = state.workflows.require(rows.value_key(task.seq, owner.continuation[1]))
    state.payloads[task.seq] = payload
    state.write(Table.PAYLOAD, task.seq, payload)
    if extras.member is not None:  # the new arguments are complete
        extras.member = extras.member._replace(input_mode=NO_INPUT)
    if extras.has_progress:
        extras.has_progress = False
        delete_progress(state, task.seq)
    undo_attempt(state, task, lease)
    streams.begin_round(state, task.seq, lease.token)
    task.counters = NO_COUNTERS
    extras.drain_kills = 0
    extras.restarts += 1
    state.hold(task)
    owner.rewind = Rewind(0, 0, 0, 0, 0, is_continuing=True)  # so that no wait receives another signal
    if owner.token == lease.token:
        _close_waits(state, owner)
    owner.earlier_signals = owner.signals - owner.unread_signals
    owner.has_compensations = owner.has_met_other_code = owner.refuses_signals = False
    owner.successor_id, owner.failed_calls = b"", ()
    owner.depth = owner.last_reached = 0
    begin_rewind(state, owner, owner.rewind._replace(dropped=owner.reached))
    return True


def _close_waits(state: MachineState, owner: Durable) -> None:
    """Close the waits that a run has left open, by returning their signals and stopping their children.

    No code will see those outcomes.
    """
    for number in owner.waits:
        step = state.workflows.step(owner.seq, number)
        if (step.kind, step.state) == (SIGNAL, DONE):
            return_signal(state, owner, number, step)
        elif (step.kind, step.state) == (CALL, WAITING) and state.version >= OPEN_CALLS_VERSION:
            owner.stopping_calls = (number, *owner.stopping_calls)


def begin_rewind(state: MachineState, owner: Durable, rewind: Rewind) -> None:
    """Begin to discard a task's steps from one on. The caller must keep the task from running meanwhile."""
    owner.rewind, owner.continuation = rewind, None
    owner.waits, owner.failed_steps = (), ()
    if owner.closing_wait is not None and owner.discards(owner.closing_wait):
        owner.closing_wait = None
    state.continue_pass(owner)
