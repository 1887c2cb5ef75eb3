"""Parks a task that its worker's code cannot replay, and gets it to other code. See `DESIGN.md`."""

from sys import intern
from typing import NamedTuple

from tq.broker.machine.isolation import must_run_alone
from tq.broker.machine.parked_tasks import BacklogKey
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import Lease, LiveTask, Parking, TaskExtras
from tq.broker.machine.sessions import ConsumerGroup, Session
from tq.broker.machine.state import MachineState
from tq.broker.machine.timeline import note_parking
from tq.broker.machine.timers import DUE, EXPIRY
from tq.broker.tables import Table
from tq.messages import SettleItem
from tq.model.task import SCHEDULED, Attempt

BACKOFF_MS_MIN, BACKOFF_MS_MAX = 1_000, 3_600_000
_DOUBLINGS_MAX = (BACKOFF_MS_MAX // BACKOFF_MS_MIN).bit_length()
CODES_MAX = 8
"""The most code versions that a parked task remembers as unable to replay it."""
CODE_CYCLE_MS = 60_000
"""How soon after its last parking a task that exceeds CODES_MAX counts as cycling, and must back off."""
PARKED_WEIGHT = 4
"""Parking a task, or ending its backoff, counts as this many tasks towards the bounds of an entry."""
RESUMED_MAX = 500
"""The most parked tasks that one entry makes pending for workers with other code. Ticks do the rest."""


class Takers(NamedTuple):
    """The sessions with slots that could take parked tasks, because they run other code.

    groups: each group that has sessions of other code, with the positions of those that are not held.
    is_mixed: there are also sessions of those codes.
    """

    groups: list[tuple[ConsumerGroup, int]]
    is_mixed: bool


def parking_of(task: LiveTask) -> Parking | None:
    return None if task.extras is None else task.extras.parking


def is_parked(task: LiveTask) -> bool:
    """Return whether a task is parked.

    It stays parked while it is tried again, until other code gets it or a run ends without parking it.
    """
    return (parking := parking_of(task)) is not None and not parking.is_resumed


# ---------------------------------------------------------------- parking and unparking


def park(state: MachineState, task: LiveTask, lease: Lease, item: SettleItem) -> None:
    """Park a task whose lease is released, as if the attempt had not been made.

    The attempt's row stays under its number, which the next run uses again.
    """
    session = state.sessions[lease.session_id]
    extras = task.extras = task.extras or TaskExtras()
    earlier = extras.parking
    parking = Parking(
        intern(" ".join(item.park_reason.split())),
        session.release,
        _with_code(state, earlier, session.code),
        session.code,
        task.attempts,
        state.clock_ms,
        0 if earlier is None else earlier.waits,
    )
    if earlier is None or earlier.reason != parking.reason:
        note_parking(state, task, lease, parking.reason)
    state.suspended.append((task, lease))
    task.attempts -= 1
    _keep_progress(state, task, extras)
    _wait(state, task, extras, parking)
    times = lease.started_ms, state.clock_ms
    attempt = Attempt(parking.attempt, lease.worker_id, lease.token, *times, item.cause, item.error)
    attempt = attempt._replace(logs=item.logs, release=session.release, due_ms=task.due_ms)
    state.write(Table.ATTEMPT, (task.seq, attempt.number), attempt.record())


def _with_code(state: MachineState, earlier: Parking | None, code: str) -> tuple[str, ...]:
    """Add a worker's code version to those that cannot replay a task, and return them.

    Forgetting a code that is still connected could pass the task around for ever, at full speed.
    """
    if earlier is None:
        return (code,)
    codes = (*[each for each in earlier.codes if each != code], code)
    is_cycling = len(codes) > CODES_MAX and state.clock_ms - earlier.parked_ms < CODE_CYCLE_MS
    return () if is_cycling else codes[-CODES_MAX:]


def _keep_progress(state: MachineState, task: LiveTask, extras: TaskExtras) -> None:
    """Decide whether a parked task still expires.

    A task that has reached a step has started, so it no longer expires. Any other gets its expiry back.
    """
    if extras.flow is not None:
        state.flow.keep_order(task)
    if extras.is_owner:
        owner = state.workflows.durable(task.seq)
        owner.due_ms = 0  # it is not suspended, so no signal or child wakes it
        if owner.reached:
            extras.expires_at_ms = 0
    if extras.expires_at_ms and not task.attempts:
        state.timers.add(extras.expires_at_ms, task.seq, EXPIRY, task)


def _wait(state: MachineState, task: LiveTask, extras: TaskExtras, parking: Parking) -> None:
    if not is_parked(task):
        state.parked.add(task)
    extras.parking = parking._replace(waits=min(parking.waits + 1, _DOUBLINGS_MAX), is_resumed=False)
    extras.awaits_turn = False
    state.wait_until(task, SCHEDULED, state.clock_ms + min(BACKOFF_MS_MIN << parking.waits, BACKOFF_MS_MAX))
    if parking.codes:
        state.parked.join_backlog(task, parking.codes)


def put_back(state: MachineState, task: LiveTask) -> None:
    """Return a parked task that was dequeued to waiting, until a worker with other code has room."""
    assert task.extras is not None and task.extras.parking is not None, "only a parked task is put back"
    _wait(state, task, task.extras, task.extras.parking)


def end_backoff(state: MachineState, task: LiveTask) -> None:
    """End a parked task's backoff, before it is made pending. It stays parked."""
    if (parking := parking_of(task)) is not None:
        state.parked.leave_backlog(task, parking.codes)


def clear(state: MachineState, task: LiveTask) -> None:
    """Forget that a task was parked, if it was, with the row of that attempt. The caller sets its state."""
    if task.extras is None or (parking := task.extras.parking) is None:
        return
    if not parking.is_resumed:
        state.parked.remove(task)
    state.parked.leave_backlog(task, parking.codes)
    task.extras.parking = None
    state.write(Table.ATTEMPT, (task.seq, parking.attempt), None)


def on_leased(state: MachineState, task: LiveTask, extras: TaskExtras, session: Session) -> None:
    """Stop showing a task as parked once it is leased to a worker with other code.

    Other code may run the task for hours, so operators stop seeing it as parked at once.
    """
    parking = extras.parking
    assert parking is not None, "the task has been parked"
    if not parking.is_resumed and session.code not in (parking.code, *parking.codes):
        extras.parking = parking._replace(is_resumed=True)
        state.parked.remove(task)


def restore(state: MachineState, task: LiveTask, extras: TaskExtras, parking: Parking) -> None:
    if not parking.is_resumed:
        state.parked.add(task)
    if task.state == SCHEDULED and parking.codes and not extras.awaits_turn:
        state.parked.join_backlog(task, parking.codes)


# ---------------------------------------------------------------- finding other code


def _find_takers(state: MachineState, queue_type: ReadyQueue, codes: tuple[str, ...]) -> Takers:
    """Find the sessions whose code may replay parked tasks.

    Call only once the entry's commands are applied. A queue type's own links differ between nodes.
    """
    groups, is_mixed = [], False
    for group in state.groups.values():
        if not group.serves(queue_type):
            continue
        positions = 0
        for code, mask in _positions_by_code(state, group).items():
            if code in codes:
                is_mixed = True
            else:
                positions |= mask
        if positions:
            groups.append((group, positions & ~_held_positions(state, group, queue_type)))
    return Takers(sorted(groups, key=lambda each: each[0].key), is_mixed)


def _held_positions(state: MachineState, group: ConsumerGroup, queue_type: ReadyQueue) -> int:
    held = [
        state.sessions[each] for each, numbers in state.outliers.held.items() if queue_type.number in numbers
    ]
    return sum(1 << session.position for session in held if session.group is group)


def _positions_by_code(state: MachineState, group: ConsumerGroup) -> dict[str, int]:
    masks = state.positions_by_code.get(group)
    if masks is None:
        masks = state.positions_by_code[group] = {}
        for position, session in group.members.items():
            if session.slots:
                masks[session.code] = masks.get(session.code, 0) | 1 << position
    return masks


def needs_other_session(state: MachineState, task: LiveTask, session: Session) -> bool:
    """Whether this session's code has parked the task, and a worker of other code is connected."""
    parking = parking_of(task)
    if parking is None or session.code not in parking.codes:
        return False
    return bool(_find_takers(state, task.policy.queue_type, parking.codes).groups)


def choose_session(state: MachineState, task: LiveTask) -> Session | None:
    """Return a session of other code with a free slot, or else one that can prefetch the task."""
    parking = parking_of(task)
    assert parking is not None, "any session can take a task that is not parked"
    takers = _find_takers(state, task.policy.queue_type, parking.codes)
    roomy = _sessions_with_room(takers, may_prefetch=_may_prefetch(state, task))
    return min(roomy, key=lambda each: len(each.held) + len(each.revoked) - each.capacity, default=None)


def _may_prefetch(state: MachineState, task: LiveTask) -> bool:
    is_suspect = task.extras is not None and task.extras.is_suspect
    return not (is_suspect or must_run_alone(state, task) or state.flow.must_start_at_once(task))


def _sessions_with_room(takers: Takers, *, may_prefetch: bool) -> list[Session]:
    found = []
    for group, positions in takers.groups:
        positions &= group.free | group.prefetching
        while positions:
            session = group.next_of(positions, -1)
            positions ^= 1 << session.position
            if session.has_free_slot() or (may_prefetch and session.can_prefetch()):
                found.append(session)
    return found


# ---------------------------------------------------------------- resuming


def resume_for_other_code(state: MachineState) -> None:
    """Make parked tasks pending, at their old positions, for the connected workers of other code."""
    parked, resumed = state.parked, 0
    for key in sorted(parked.resumable):
        room = count_room(state, key)
        if room is None:
            del parked.resumable[key]
            continue
        for _, task_id in parked.backlogs[key].page((0, b""), max(0, min(room, RESUMED_MAX) - resumed)):
            task = state.live_tasks[task_id]
            end_backoff(state, task)
            state.timers.cancel(task.due_ms, DUE, task)
            task.due_ms = 0
            state.requeue(task)
            resumed += 1
        if resumed == RESUMED_MAX:
            return


def can_resume(state: MachineState) -> bool:
    """Whether the next entry would resume a task."""
    return any(count_room(state, key) for key in state.parked.resumable)


def count_room(state: MachineState, key: BacklogKey) -> int | None:
    """Count how many parked tasks of one group may become pending, or return None if no other code is
    connected.

    If workers that cannot replay them are connected too, that is only as many as the others can take at once.
    """
    number, codes = key
    takers = _find_takers(state, state.queue_types_by_number[number], codes)
    if not takers.groups:
        return None
    if not takers.is_mixed:
        return RESUMED_MAX
    first = state.live_tasks[next(iter(state.parked.backlogs[key]))[1]]
    prefetches = _may_prefetch(state, first)
    return sum(
        each.capacity + each.prefetch * prefetches - len(each.held) - len(each.revoked)
        for each in _sessions_with_room(takers, may_prefetch=prefetches)
    )
