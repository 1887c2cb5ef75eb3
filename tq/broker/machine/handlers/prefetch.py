"""Commands about prefetch: changing a session's limit, confirming starts and returning unstarted tasks."""

from collections.abc import Iterable

from tq.broker.machine.commands import UpdatePrefetch
from tq.broker.machine.flow.costs import refund_rates
from tq.broker.machine.old_data import RATE_REFUND_VERSION, WAITING_LEASES_VERSION
from tq.broker.machine.records import ISOLATED, PREFETCHED, STARTED, LiveTask, TaskExtras
from tq.broker.machine.sessions import NO_SESSION, Session
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.timers import EXPIRY
from tq.errors import LeaseLost
from tq.messages import Done
from tq.model.task import CRASH_LIMIT


def update_prefetch(state: MachineState, command: UpdatePrefetch) -> Done | LeaseLost:
    """Apply a worker's prefetch report. Stale leases are skipped, so a duplicate has no effect."""
    session = state.sessions.get(command.session_id)
    if session is None:
        return LeaseLost(NO_SESSION)
    if state.version >= WAITING_LEASES_VERSION:
        _set_mode(state, session, command.waiting, PREFETCHED)
    confirm_started(state, session, command.started)
    unstarted = []
    for task_id, token in command.returned:
        if session.held.get(task_id) == token:
            task = state.live_tasks[task_id]
            unstarted.append((task, state.release(task)))
            requeue_unstarted(state, task)
        else:
            state.end_revoked(session, (task_id, token))
    if state.version >= RATE_REFUND_VERSION and state.flow.keys:
        refund_rates(state, unstarted)
    if command.limit is not None:
        session.prefetch = command.limit
    session.update_availability()
    state.changed_sessions[session.session_id] = session
    return Done()


def confirm_started(state: MachineState, session: Session, leases: Iterable[tuple[bytes, int]]) -> None:
    """Turn prefetched and isolated leases into ordinary ones. The caller updates the availability."""
    _set_mode(state, session, leases, STARTED)


def _set_mode(state: MachineState, session: Session, leases: Iterable[tuple[bytes, int]], mode: int) -> None:
    """Set whether these leases count as started or prefetched.

    A last attempt that runs alone is unchanged.
    """
    for task_id, token in leases:
        task = state.live_tasks[task_id] if session.held.get(task_id) == token else None
        if task is not None and task.lease is not None and mode != task.lease.mode <= ISOLATED:
            session.end_isolation(task.lease)
            task.lease = task.lease._replace(mode=mode)
            state.touched[task.seq] = task


def requeue_unstarted(state: MachineState, task: LiveTask) -> None:
    """Undo a released lease: the task gets back its place, its attempt number and its expiry."""
    task.attempts -= 1
    state.requeue(task)
    if task.extras is not None and task.extras.expires_at_ms and not task.attempts:
        state.timers.add(task.extras.expires_at_ms, task.seq, EXPIRY, task)


def is_near_crash_limit(task: LiveTask, within: int) -> bool:
    """Whether this many more crashes or lost workers would dead-letter the task."""
    return task.counters.crashes + task.counters.leases_lost + within >= CRASH_LIMIT


def is_held_by_closed_key(state: MachineState, task: LiveTask) -> bool:
    return any(key.closure is not None and key.closure.until_ms for key in state.flow.keys_of(task))


def mark_suspect(task: LiveTask) -> TaskExtras:
    """Mark a task as a possible cause of a crash, so its later attempts start apart from other tasks."""
    if task.extras is None:
        task.extras = TaskExtras()
    task.extras.is_suspect = True
    return task.extras


HANDLERS: CommandHandlers = {UpdatePrefetch: update_prefetch}
