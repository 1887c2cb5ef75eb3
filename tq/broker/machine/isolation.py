"""Runs a task's last attempt after crashes with no other task in its worker process; see `DESIGN.md`."""

from collections.abc import Iterator

from tq.broker.machine.flow.costs import refund_rates
from tq.broker.machine.handlers.prefetch import (
    is_held_by_closed_key,
    is_near_crash_limit,
    mark_suspect,
    requeue_unstarted,
)
from tq.broker.machine.old_data import RUN_ALONE_VERSION
from tq.broker.machine.ready_queue import Consumers
from tq.broker.machine.records import ALONE, BESIDE, RESERVED, Lease, LiveTask
from tq.broker.machine.sessions import ConsumerGroup, Session
from tq.broker.machine.state import MachineState
from tq.model.task import CRASH_LIMIT, SCHEDULED, lease_ms

RESERVED_MS = 30_000
"""How long a task that must run alone waits for its worker's other tasks to end.

It doubles after each crash that happened while they ran.
"""
DOUBLINGS_MAX = 16
TURN_MS_MIN, TURN_MS_MAX = 1_000, 5_000
TURN_MS_PER_TASK = 20
"""How far apart, on average, the tasks that must run alone ask for a worker. The total is bounded."""


def must_run_alone(state: MachineState, task: LiveTask) -> bool:
    return state.version >= RUN_ALONE_VERSION and is_near_crash_limit(task, within=1)


# ---------------------------------------------------------------- worker processes


def join_process(state: MachineState, session: Session) -> None:
    state.processes.setdefault(session.process, []).append(session)
    _update_reservation(state, state.processes[session.process])


def leave_process(state: MachineState, session: Session) -> None:
    siblings = state.processes[session.process]
    siblings.remove(session)
    _update_reservation(state, siblings)
    if not siblings:
        del state.processes[session.process]


def _update_reservation(state: MachineState, sessions: list[Session]) -> None:
    is_reserved = any(session.session_id in state.isolated_tasks for session in sessions)
    for session in sessions:
        if session.is_reserved != is_reserved:
            session.is_reserved = is_reserved
            session.update_availability()


def count_leases(state: MachineState, session: Session) -> int:
    """Count the tasks that the session's process may be running, including those that it must still stop."""
    return sum(len(each.held) + len(each.revoked) for each in state.processes[session.process])


# ---------------------------------------------------------------- granting


def choose_session(state: MachineState, group: ConsumerGroup) -> Session | None:
    """Pick the session on which a task can run alone: the least busy one with a free slot.

    Returns None if half of the group is reserved for such tasks already.
    """
    if count_reserved(state, group) >= max(1, len(group.members) // 2):
        return None
    return min(_with_free_slot(group), key=lambda session: (count_leases(state, session), session.position))


def count_reserved(state: MachineState, group: Consumers) -> int:
    return sum(
        sibling.group is group
        for session_id in state.isolated_tasks
        for sibling in state.processes[state.sessions[session_id].process]
    )


def _with_free_slot(group: ConsumerGroup) -> Iterator[Session]:
    return (each for each in group.members.values() if each.can_lease() and each.has_free_slot())


def await_turn(state: MachineState, task: LiveTask, spread: int) -> None:
    """Postpone a task that must run alone and has no worker yet, so that it does not hold up its queue.

    spread: any number, which varies the delay.
    """
    mark_suspect(task).awaits_turn = True
    period_ms = task.policy.queue_type.counts[SCHEDULED] * TURN_MS_PER_TASK
    period_ms = min(max(period_ms, TURN_MS_MIN), TURN_MS_MAX)
    state.wait_until(task, SCHEDULED, state.clock_ms + period_ms // 4 + spread % period_ms)


def awaits_turn(task: LiveTask) -> bool:
    return task.extras is not None and task.extras.awaits_turn and is_near_crash_limit(task, within=1)


def reserve(state: MachineState, task: LiveTask, session: Session) -> None:
    """Give no other task to a session's worker process, which has been leased a task that must run alone."""
    state.isolated_tasks[session.session_id] = task
    _update_reservation(state, state.processes[session.process])


def reserved_ms(task: LiveTask) -> int:
    unproven = task.counters.crashes + task.counters.leases_lost + 1 - CRASH_LIMIT
    return RESERVED_MS << min(unproven, DOUBLINGS_MAX)


# ---------------------------------------------------------------- starting and ending


def review_reservations(state: MachineState) -> None:
    """Start the reserved tasks whose worker has become idle, and reopen the workers whose task has ended."""
    for session_id, task in sorted(state.isolated_tasks.items()):
        session = state.sessions[session_id]
        if task.lease is not None and task.lease.mode == RESERVED:
            if not session.slots:
                withdraw(state, task)
            elif count_leases(state, session) == 1:
                start(state, task, task.lease)
        if task.lease is None:
            del state.isolated_tasks[session_id]
            _update_reservation(state, state.processes[session.process])


def start(state: MachineState, task: LiveTask, lease: Lease) -> None:
    """Deliver a reserved task, unless its queue or one of its keys has been paused meanwhile."""
    if task.policy.queue_type.queue in state.pauses or is_held_by_closed_key(state, task):
        withdraw(state, task)
        return
    mode = ALONE if count_leases(state, state.sessions[lease.session_id]) == 1 else BESIDE
    deadline_ms = state.clock_ms + lease_ms(task.policy.timeout_ms)
    state.deadlines.remove(task, lease.deadline_ms)
    task.lease = lease._replace(started_ms=state.clock_ms, deadline_ms=deadline_ms, mode=mode)
    state.deadlines.add(task, deadline_ms)
    state.touched[task.seq] = task
    state.undelivered.setdefault(lease.session_id, []).append(task.task_id)


def is_reserved(task: LiveTask) -> bool:
    return task.lease is not None and task.lease.mode == RESERVED


def withdraw(state: MachineState, task: LiveTask) -> None:
    """Undo the lease of a task that waits to run alone. Its worker has never heard of it."""
    lease = state.release(task)
    requeue_unstarted(state, task)
    refund_rates(state, [(task, lease)])
