"""Decides which task holds a unique key, and what a send that is merged into a task changes."""

from tq.broker.machine.old_data import UNSTARTED_FREES_KEY_VERSION
from tq.broker.machine.records import EndedRecord, LiveTask, extras_from_record
from tq.broker.machine.state import MachineState, UniqueKeyOwner
from tq.broker.machine.timers import EXPIRY
from tq.broker.machine.workflows.rows import Durable, WorkflowRows
from tq.model.task import CANCELLED, EXPIRED


def is_held(state: MachineState, held: UniqueKeyOwner) -> bool:
    """A task that was dropped before it started keeps its row, so that a retry still has the TTL."""
    if held.task_id in state.live_tasks:
        return True
    if held.until_ms <= state.clock_ms:
        return False
    return keeps_key(state, state.workflows, state.find_ended(held.task_id))


def keeps_key(state: MachineState, rows: WorkflowRows, record: EndedRecord | None) -> bool:
    """Whether a task that has ended holds its key until the TTL has passed."""
    assert record is not None, "deleting a task frees its key"
    return state.version < UNSTARTED_FREES_KEY_VERSION or not _was_dropped_unstarted(rows, record)


def _was_dropped_unstarted(rows: WorkflowRows, record: EndedRecord) -> bool:
    """A run that ends in a wait, or continues as new, leaves no attempt."""
    if record.state not in (CANCELLED, EXPIRED) or record.attempts:
        return False
    extras = extras_from_record(record.extras)
    assert extras is not None, "a task with a key has extras"
    owner = rows.owner(record.seq) if extras.is_owner else None
    return not (extras.restarts or (isinstance(owner, Durable) and owner.has_reached_steps))


def extend_expiry(state: MachineState, task: LiveTask, expires_at_ms: int) -> None:
    """A task stands for all the sends that were merged into it, so it expires only when they all have.

    A task with a lease has no timer, but gets one again if the lease is undone.
    """
    extras = task.extras
    assert extras is not None, "a task with a key has extras"
    if not extras.expires_at_ms or 0 < expires_at_ms <= extras.expires_at_ms:
        return
    if not task.attempts:
        state.timers.cancel(extras.expires_at_ms, EXPIRY, task)
        if expires_at_ms:
            state.timers.add(expires_at_ms, task.seq, EXPIRY, task)
    extras.expires_at_ms = expires_at_ms
    state.touched[task.seq] = task
