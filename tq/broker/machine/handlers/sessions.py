"""Commands for worker sessions: open, close, resize, drain and claim."""

from __future__ import annotations

from tq.broker.machine.candidates import Candidates
from tq.broker.machine.commands import (
    ChangeCapacity,
    ClaimTasks,
    CloseSession,
    DrainSessions,
    OpenSession,
)
from tq.broker.machine.effects import NotifyDrain, RevokeLease
from tq.broker.machine.handlers.prefetch import (
    confirm_started,
    is_near_crash_limit,
    mark_suspect,
    requeue_unstarted,
)
from tq.broker.machine.handlers.settle import resolve_attempt
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import PREFETCHED, LiveTask
from tq.broker.machine.sessions import NO_SESSION, ConsumerGroup, Session
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.versions import BASE_VERSION
from tq.broker.tables import Table
from tq.errors import LeaseLost, WorkerNotFound
from tq.ids import to_text
from tq.messages import Done, Drained, Registered
from tq.task import Cause

LAST_ATTEMPT_SUSPECTS_MAX = 32
"""A larger session's tasks are not isolated for their last attempt, since that would stall their queue."""


def open_session(state: MachineState, command: OpenSession) -> Registered:
    """Open a session, or resume it after a reconnect.

    Leases that the worker does not list are delivered again with the same token. Leases that it lists but no
    longer owns are returned as lost, so that it stops those tasks.
    """
    session = _session_of(state, command)
    held, listed = session.held, frozenset(command.holds)
    _review_revoked(state, session, listed)
    lost = tuple(one for one in command.holds if held.get(one[0]) != one[1] and one not in session.revoked)
    missed = [task_id for task_id, token in held.items() if (task_id, token) not in listed]
    if missed:
        state.undelivered[session.session_id] = missed
    session.credit = session.prefetch = 0
    confirm_started(state, session, command.holds)
    session.update_availability()
    state.changed_sessions[session.session_id] = session
    if session.is_draining:
        state.effects.append(NotifyDrain(session.session_id))
    return Registered(lost, 0)


def _review_revoked(state: MachineState, session: Session, listed: frozenset[tuple[bytes, int]]) -> None:
    """End revoked leases, except those that are listed and count against a limit.

    Those are revoked again instead of reported as lost, because a worker need not settle a lost lease.
    """
    for lease, keys in list(session.revoked.items()):
        if keys and lease in listed:
            state.effects.append(RevokeLease(session.session_id, *lease, "cancelled"))
        else:
            state.end_revoked(session, lease)


def _session_of(state: MachineState, command: OpenSession) -> Session:
    queues, task_types = tuple(dict.fromkeys(command.queues)), tuple(dict.fromkeys(command.task_types))
    group = get_or_create_group(state, queues, task_types)
    session = state.sessions.get(command.session_id)
    if session is None:
        session = state.sessions[command.session_id] = Session(command.session_id, group)
        group.join(session, group.first_unused_position())
    elif session.group is not group:
        _leave(state, session)
        group.join(session, group.first_unused_position())
    session.resize(command.capacity)
    session.worker_id = command.worker_id
    session.queues, session.task_types = queues, task_types
    session.host, session.pid, session.version = command.host, command.pid, command.version
    return session


def get_or_create_group(
    state: MachineState, queues: tuple[str, ...], task_types: tuple[str, ...]
) -> ConsumerGroup:
    """Return the group for exactly these queues and task types."""
    key = (frozenset(queues), frozenset(task_types))
    group = state.groups.get(key)
    if group is None:
        flow = state.flow
        candidates = Candidates(flow.caps, flow.closed)
        group = state.groups[key] = ConsumerGroup(queues, task_types, state.woken, candidates)
        for kind in _kinds_of(state, group):
            kind.groups.append(group)
            if kind.mask:
                candidates.offer(kind, kind.next_rank())
            for is_fair in (False, True) if kind.keyed else ():
                root = flow.roots.get((kind.number, is_fair))
                if root is not None and root.rank is not None:
                    candidates.offer(root, root.rank)
    return group


def _kinds_of(state: MachineState, group: ConsumerGroup) -> list[ReadyQueue]:
    """Return the kinds a group serves. Each queue costs its kinds or the group's types, whichever is less."""
    queues, task_types = group.key
    found: list[ReadyQueue] = []
    for queue in queues:
        kinds = state.kinds_by_queue.get(queue, ())
        if not task_types:
            found += kinds
        elif len(kinds) < len(task_types):
            found += [kind for kind in kinds if kind.task_type in group.task_types]
        else:
            found += [kind for name in task_types if (kind := state.kinds.get((queue, name)))]
    return found


def _leave(state: MachineState, session: Session) -> None:
    group = session.group
    group.leave(session)
    if not group.members:
        del state.groups[group.queues, group.task_types]
        for kind in _kinds_of(state, group):
            kind.groups.remove(group)


def close_session(state: MachineState, command: CloseSession) -> Done:
    """Close a session and requeue its tasks at their original positions.

    A prefetched task may not have started, so it is not blamed for the loss of its worker. But one of them
    may be the cause, so all the session's tasks are isolated from now on. From version 2, so is any task that
    one more loss would dead-letter.
    """
    session = state.sessions.get(command.session_id)
    if session is None:
        return Done()
    text = _RELEASED if command.cause == Cause.RELEASED else f"worker {session.worker_id} fell silent"
    tasks = sorted((state.live_tasks[task_id] for task_id in session.held), key=_order)
    leases = [state.release(task) for task in tasks]
    is_lost = command.cause != Cause.RELEASED
    is_cause_unknown = is_lost and any(lease.mode for lease in leases)
    isolates_last_attempt = (
        is_lost and state.version > BASE_VERSION and len(tasks) <= LAST_ATTEMPT_SUSPECTS_MAX
    )
    for task, lease in zip(tasks, leases, strict=True):
        if is_cause_unknown or (isolates_last_attempt and is_near_crash_limit(task, within=2)):
            mark_suspect(task)
        if lease.mode == PREFETCHED:
            requeue_unstarted(state, task)
        else:
            resolve_attempt(state, task, lease, cause=command.cause, error=text)
    for revoked in list(session.revoked):
        state.end_revoked(session, revoked)
    del state.sessions[command.session_id]
    _leave(state, session)
    state.changed_sessions.pop(command.session_id, None)
    state.write(Table.SESSION, session.session_id, None)
    return Done()


_RELEASED = "handed back by a worker that is stopping"


def _order(task: LiveTask) -> int:
    return task.order


def change_capacity(state: MachineState, command: ChangeCapacity) -> Done | LeaseLost:
    session = state.sessions.get(command.session_id)
    if session is None:
        return LeaseLost(NO_SESSION)
    session.resize(command.capacity)
    session.update_availability()
    state.changed_sessions[session.session_id] = session
    return Done()


def drain_sessions(state: MachineState, command: DrainSessions) -> Drained | WorkerNotFound:
    """Stop leasing to the matching sessions. Each is notified now and whenever it registers again."""
    found = [
        session
        for session_id, session in state.sessions.items()
        if session.worker_id == command.worker or to_text(session_id) == command.worker
    ]
    if not found:
        return WorkerNotFound(f"no worker {command.worker!r} is registered, and no session has this id")
    for session in found:
        session.drain()
        session.update_availability()
        state.changed_sessions[session.session_id] = session
        state.effects.append(NotifyDrain(session.session_id))
    return Drained(tuple(session.session_id for session in found))


def claim_tasks(state: MachineState, command: ClaimTasks) -> Done | LeaseLost:
    session = state.sessions.get(command.session_id)
    if session is None:
        return LeaseLost(NO_SESSION)
    session.credit = command.credit
    session.update_availability()
    state.changed_sessions[session.session_id] = session
    return Done()


HANDLERS: CommandHandlers = {
    OpenSession: open_session,
    CloseSession: close_session,
    ChangeCapacity: change_capacity,
    ClaimTasks: claim_tasks,
    DrainSessions: drain_sessions,
}
