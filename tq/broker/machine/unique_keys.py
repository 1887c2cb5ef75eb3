"""Decides which task holds a unique key, and what a send that is merged into a task changes."""

from __future__ import annotations

from tq.broker.machine.records import LiveTask, extras_from_record
from tq.broker.machine.state import MachineState, UniqueKeyOwner
from tq.broker.machine.timers import EXPIRY
from tq.broker.machine.versions import UNSTARTED_FREES_KEY_VERSION
from tq.broker.machine.workflows.rows import Durable
from tq.task import CANCELLED, EXPIRED


def is_held(state: MachineState, held: UniqueKeyOwner) -> bool:
    """A task that was dropped before it started keeps its row, so that a retry still has the TTL."""
    if held.task_id in state.live_tasks:
        return True
    if held.until_ms <= state.clock_ms:
        return False
    return state.version < UNSTARTED_FREES_KEY_VERSION or not _was_dropped_unstarted(state, held.task_id)


def _was_dropped_unstarted(state: MachineState, task_id: bytes) -> bool:
    """A run that ends in a wait, or continues as new, leaves no attempt."""
    record = state.find_ended(task_id)
    assert record is not None, "deleting a task frees its key"
    if record.state not in (CANCELLED, EXPIRED) or record.attempts:
        return False
    extras = extras_from_record(record.extras)
    assert extras is not None, "a task with a key has extras"
    owner = state.workflows.owner(record.seq) if extras.is_owner else None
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
