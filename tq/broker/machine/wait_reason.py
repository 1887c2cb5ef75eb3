"""Explains in one sentence why a live task is waiting, or where it is running."""

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import islice

from tq.broker.machine import isolation, parking
from tq.broker.machine.exhaustion import FATAL_PREFIX
from tq.broker.machine.flow.keys import BREAKER, ENDED_OWNER, FAIRNESS, NO_CLOSURE, Closure, Key
from tq.broker.machine.outliers.placement import Placement
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import (
    ALONE,
    BESIDE,
    PREFETCHED,
    RESERVED,
    Exhaustion,
    Lease,
    LiveTask,
    Parking,
    TaskExtras,
)
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.inboxes import names_of
from tq.broker.machine.workflows.rows import RUNNING, Composite, Durable, StepRecord
from tq.broker.machine.workflows.waits import is_suspended
from tq.messages.flow import UNTIL_RESUMED_MS
from tq.messages.workflows import CALL, SLEEP
from tq.model.ids import ID_BYTES, to_text
from tq.model.parsing import format_rate
from tq.model.task import (
    ABANDONED_MS_MAX,
    BLOCKED,
    IN_PROGRESS,
    PARKED_PREFIX,
    PARKED_SEPARATOR,
    PARKED_UNTIL_RETRY,
    PENDING,
    RETRYING,
    SCHEDULED,
    UNIT_COST,
)

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LAST_MS = 253_402_300_799_000
"""The latest time that a reason shows, the end of the year 9999. A huge cost can put a rate beyond it."""
DEPENDENCIES_SHOWN_MAX = 3
"""Dependencies named in a reason; the rest are counted."""
SIGNALS_SHOWN_MAX = 5
GROUPS_COMPARED_MAX = 16
"""How many groups of workers are searched for a task type whose name is like that of an unserved one."""
SPELLINGS_REMEMBERED_MAX = 256
FAILING_COMPARED_MAX = 16


def wait_reason(state: MachineState, task: LiveTask) -> str:
    """Return the explanation. Pending tasks of a queue type share it, unless they are keyed or have run."""
    if task.extras is not None and task.extras.parking is not None and parking.is_parked(task):
        return _why_parked(state, task, task.extras.parking)
    if task.extras is not None and task.extras.exhaustion is not None:
        following = f"{PARKED_UNTIL_RETRY}; run `tq-admin retry {to_text(task.task_id)}`"
        return _describe_parked(task.extras.exhaustion, following)
    return _why_waiting(state, task)


def warm_reason(state: MachineState, task: LiveTask) -> str:
    """Explain why a warm run waits. Its wait may have ended already, although the leader still holds it."""
    stored = state.workflows.stored
    if task.lease is None or not (waits := stored.durable(task.seq).waits):
        return wait_reason(state, task)
    return f"{_describe_wait(state, stored.step(task.seq, waits[0]))}; warm on worker {task.lease.worker_id}"


def _why_parked(state: MachineState, task: LiveTask, mark: Parking) -> str:
    if task.state == SCHEDULED:
        following = f"when a worker of other code is free, or at {_format_time(task.due_ms)}"
    else:
        following = _why_waiting(state, task)
    return _describe_parked(mark, following)


def _describe_parked(mark: Parking | Exhaustion, following: str) -> str:
    """Return the state reason of a parked task.

    The text before the last PARKED_SEPARATOR is the same for all tasks with one cause.
    """
    code = f"release {mark.release}" if mark.release else f"code {mark.code or 'unknown'}"
    cause = mark.reason.removeprefix(FATAL_PREFIX)  # the code raised no Fatal, or the task would have ended
    return f"{PARKED_PREFIX} {cause} ({code}){PARKED_SEPARATOR}{following}"


def _why_waiting(state: MachineState, task: LiveTask) -> str:
    if task.state == PENDING:
        reason = _why_pending(state, task)
        is_isolated = isolation.must_run_alone(state, task)
        return f"{_describe_crashes(task)}, so it must run alone; {reason}" if is_isolated else reason
    if task.state == SCHEDULED and isolation.awaits_turn(task):
        return (
            f"{_describe_crashes(task)}, so it must run alone; waiting for its turn, because half of the"
            " workers that can run it, or the only one, are reserved for such tasks"
        )
    if task.extras is not None and (reason := _why_in_workflow(state, task, task.extras)):
        return reason
    if task.state == SCHEDULED:
        return f"scheduled: due at {_format_time(task.due_ms)}"
    if task.state == RETRYING:
        failures = task.counters.errors + task.counters.timeouts
        allowed = task.policy.max_retries + 1
        return f"failed {failures} of {allowed} times; next attempt at {_format_time(task.due_ms)}"
    if task.state == BLOCKED:
        return _why_blocked(state, task)
    lease = task.lease
    assert lease is not None, f"task {task.task_id.hex()} is running without a lease"
    if lease.mode == PREFETCHED:
        return f"prefetched by worker {lease.worker_id}, which has not reported its start"
    if lease.mode == RESERVED:
        return _why_reserved(state, task, lease)
    running = f"running on worker {lease.worker_id}, attempt {task.attempts}"
    if lease.mode in (ALONE, BESIDE):
        return f"{running}; {_describe_crashes(task)}, so the worker starts no other task"
    return running


def _describe_crashes(task: LiveTask) -> str:
    return f"it crashed or lost its worker {task.counters.crashes + task.counters.leases_lost} times"


def _why_reserved(state: MachineState, task: LiveTask, lease: Lease) -> str:
    others = isolation.count_leases(state, state.sessions[lease.session_id]) - 1
    return (
        f"{_describe_crashes(task)}, so it must run alone; waiting for worker {lease.worker_id} to finish"
        f" {_pluralize(others, 'other task')}, until {_format_time(lease.deadline_ms)} at the latest"
    )


def _why_in_workflow(state: MachineState, task: LiveTask, extras: TaskExtras) -> str:
    """Explain how a task's workflow or steps make it wait, or return an empty string if they do not."""
    member, stored = extras.member, state.workflows.stored
    owner = stored.owner(task.seq) if extras.is_owner else None
    if isinstance(owner, Composite) and owner.missing:
        return f"being submitted: {owner.staged:,} of {owner.staged + owner.missing:,} tasks have arrived"
    if isinstance(owner, Durable) and owner.is_restarting:
        return "starting over: its steps are being discarded, after any compensations below it have ended"
    if isinstance(owner, Durable) and owner.rewind is not None:
        why = "continuing as new" if owner.rewind.is_continuing else "retrying from a step"
        return f"{why}: its steps are being discarded, after any compensations below it have ended"
    if member is not None and not member.is_started:
        return f"waiting for its turn in {to_text(member.parent_id)}"
    if isinstance(owner, Composite) and extras.missing > 1:
        return _why_blocked(state, task)
    if isinstance(owner, Composite):
        failure = (
            f"; it will fail, because {owner.failure}" if owner.phase == RUNNING and owner.failure else ""
        )
        return f"running: {owner.done:,} of {_pluralize(owner.total, 'task')} completed{failure}"
    if not isinstance(owner, Durable) or not is_suspended(task, owner):
        return ""
    others = f", or for {_pluralize(len(owner.waits) - 1, 'other step')}" if len(owner.waits) > 1 else ""
    return _describe_wait(state, stored.step(task.seq, owner.waits[0])) + others


def _describe_wait(state: MachineState, step: StepRecord) -> str:
    until = f" until {_format_time(step.due_ms)}" if step.due_ms else ""
    if step.kind == CALL:
        call = f"waiting for the call {step.name!r}, task {to_text(step.child_id)}"
        if step.child_id not in state.live_tasks:
            return f"{call}, to stop and to be compensated"
        child = state.live_tasks[step.child_id].extras
        if child is not None and child.missing > 1 and child.dependencies:
            call += f", which waits for task {to_text(child.dependencies[-1])}"
        return f"{call},{until}" if until else call
    if step.kind == SLEEP and step.error:
        return f"{step.error}; waiting{until} to try it again, in case new code is being deployed"
    if step.kind == SLEEP:
        return f"sleeping in {step.name!r}{until}"
    names = names_of(step)
    more = f" or {len(names) - SIGNALS_SHOWN_MAX} more" if len(names) > SIGNALS_SHOWN_MAX else ""
    return f"waiting for the signal {' or '.join(map(repr, names[:SIGNALS_SHOWN_MAX]))}{more}{until}"


def _why_pending(state: MachineState, task: LiveTask) -> str:
    queue_type = task.policy.queue_type
    pause = state.pauses.get(queue_type.queue)
    if pause is not None:
        return f"queue {queue_type.queue!r} is paused" + (f": {pause.reason}" if pause.reason else "")
    if holding := [key for key in state.flow.keys_of(task) if not key.admits(task.task_id)]:
        return _why_held(state, max(holding, key=_closure_rank))
    workers = sum(len(group.members) for group in queue_type.groups)
    if not workers:
        unserved = f"no connected worker serves type {queue_type.task_type!r} on queue {queue_type.queue!r}"
        return unserved + _served_under_other_module(state, queue_type.queue, queue_type.task_type)
    slots = sum(group.slots for group in queue_type.groups)
    if not slots:
        return _why_no_slots(state, queue_type)
    if state.totals[IN_PROGRESS] >= state.lease_limit:
        return describe_lease_limit(state)
    if reserved := sum(isolation.count_reserved(state, group) for group in queue_type.groups):
        return (
            f"waiting for a free slot; {reserved} of {_pluralize(workers, 'worker')} that can run it"
            " may start nothing until a task that crashed before has run alone"
        )
    if reason := _why_kept_from_failing(state, task):
        return reason
    if limit := _reached_type_limit(state, queue_type):
        return (
            f"waiting for a free slot; a worker runs at most {limit} of this type at once: until one has"
            " ended, for lack of memory, or to leave room for other types; add workers, or set --concurrency"
        )
    return (
        f"waiting for a free slot; in use: {_pluralize(slots, 'slot')}"
        f" of {_pluralize(workers, 'worker')} that can run it;"
        f" pending: {_pluralize(queue_type.counts[PENDING], 'task')} of this type;"
        " to run more at once, add workers or raise their concurrency"
    )


def _why_kept_from_failing(state: MachineState, task: LiveTask) -> str:
    failing = state.outliers.failing.get(task.policy.queue_type.number, ())
    placement = Placement(state)
    for session_id in islice(failing, FAILING_COMPARED_MAX):
        session = state.sessions[session_id]
        if placement.is_held(session, task):
            return f"waiting for a free slot; worker {session.worker_id} is held, because it fails this type"
        if session.can_lease() and placement.must_wait(session, task):
            return f"waiting for a free slot on another worker than {session.worker_id}, which is failing"
    return ""


def _reached_type_limit(state: MachineState, queue_type: ReadyQueue) -> int:
    """Return the limit for this task type of a session that has a free slot and has reached it, or 0."""
    groups, name = islice(state.groups.values(), GROUPS_COMPARED_MAX), queue_type.task_type
    sessions = [group.next_of(group.free, -1) for group in groups if group.free and group.serves(queue_type)]
    return max(
        [each.limit_of(name) for each in sessions if each.is_full_of(name, state.live_tasks)], default=0
    )


def _why_no_slots(state: MachineState, queue_type: ReadyQueue) -> str:
    """Explain why the workers of a queue type have no slots.

    The leader takes the slots of a disconnected worker away, and a worker may also do that itself.
    """
    groups = (group for group in state.groups.values() if group.serves(queue_type))
    if all(each.is_draining or each.is_exiting for group in groups for each in group.members.values()):
        return f"every worker that serves type {queue_type.task_type!r} is draining"
    return (
        f"the workers that serve type {queue_type.task_type!r} are disconnected or offer no slots,"
        " and may return"
    )


def _served_under_other_module(state: MachineState, queue: str, task_type: str) -> str:
    """Find a served task type that differs only in its module.

    A default name depends on how its module was imported: `tasks.f` in a script, or `pkg.tasks.f`.
    """
    for (queues, types), group in islice(state.groups.items(), GROUPS_COMPARED_MAX):
        if group.members and queue in queues and (other := _other_spelling(types, task_type)):
            return f"; a worker serves {other!r}, so import the module by one name, or set name="
    return ""


@lru_cache(SPELLINGS_REMEMBERED_MAX)
def _other_spelling(types: frozenset[str], task_type: str) -> str:
    pairs = ((each, *sorted((each, task_type), key=len)) for each in types)
    return min(
        (each for each, short, long in pairs if "." in short and long.endswith(f".{short}")), default=""
    )


def describe_lease_limit(state: MachineState) -> str:
    allowed = (
        f"only {_pluralize(state.lease_limit, 'task')} may run" if state.lease_limit else "no task starts"
    )
    return f"{allowed}, to leave disk space for results; purge finished tasks or add disk space"


def _closure_rank(key: Key) -> tuple[bool, int]:
    """Rank a paused or tripped key as the reason to show: a tripped breaker first, then the longest pause."""
    closure = key.closure or NO_CLOSURE
    return closure.is_broken, closure.until_ms


def _why_closed(key: Key, closure: Closure) -> str:
    role, name, text = key.id
    if closure.until_ms == UNTIL_RESUMED_MS:
        return f"task type {name!r} is paused" + (f": {closure.reason}" if closure.reason else "")
    what = "task type" if key.is_cap else role if role == BREAKER else f"{role} limit"
    held = f"held by {what} {name!r}" + (f", key {text!r}" if text else "")
    if not closure.is_broken:
        return f"{held}: paused by a task until {_format_time(closure.until_ms)}"
    broken = f"{held}: broken after {_pluralize(closure.failures, 'failure')} in a row"
    if closure.is_probing:
        return f"{broken}; one task is probing, and its success reopens the key"
    return f"{broken}; one task will probe at {_format_time(closure.until_ms)}"


def _why_held(state: MachineState, key: Key) -> str:
    if key.closure is not None and key.closure.is_holding:
        return _why_closed(key, key.closure)
    role, name, text = key.id
    limit = f"the override of {role} {name!r}" if key.is_cap else f"{role} limit {name!r}"
    if role == FAIRNESS:
        limit = f"the override of queue {name!r}"
    held = f"held by {limit}" + (f", key {text!r}" if text else "")
    if key.is_full:
        full = f"{held}: {key.running} of {key.size.concurrency} running; it may start when one finishes"
        if not (abandoned := state.flow.abandoned[key.id]):
            return full
        return (
            f"{full}; that includes {_pluralize(abandoned, 'abandoned attempt')}, whose handler was"
            f" told to stop and still runs; each counts for at most {ABANDONED_MS_MAX // 60_000} minutes"
        )
    if len(key.owner) > ID_BYTES:
        owner = to_text(key.owner.removeprefix(ENDED_OWNER))
        return f"{held}: the key is ordered; it may start when task {owner} has stopped and is compensated"
    if key.owner:
        return f"{held}: the key is ordered; it may start when task {to_text(key.owner)} finishes"
    rate = format_rate(key.size.rate_count, key.size.rate_period_ms)
    if key.reservation is not None and key.reservation.cost:
        whole, part = divmod(key.reservation.cost, UNIT_COST)
        cost = f"{whole:,}.{part:03}".rstrip("0").rstrip(".")
        rate += f"; saving up a cost of {cost} for task {to_text(key.reservation.task_id)}"
    return f"{held}: {rate}; the next task may start at {_format_time(key.due_ms)}"


def _why_blocked(state: MachineState, task: LiveTask) -> str:
    assert task.extras is not None, "a blocked task has extras"
    dependencies = dict.fromkeys(task.extras.dependencies)
    missing = [one for one in dependencies if task.task_id in state.dependents.get(one, ())]
    if not missing:
        return "its dependencies have finished; the broker is still updating their dependents"
    shown = ", ".join(to_text(dependency) for dependency in missing[:DEPENDENCIES_SHOWN_MAX])
    rest = (
        f" and {len(missing) - DEPENDENCIES_SHOWN_MAX} more" if len(missing) > DEPENDENCIES_SHOWN_MAX else ""
    )
    return f"waiting for {shown}{rest} to complete"


def _pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _format_time(ms: int) -> str:
    """Format an absolute time. A relative one would be wrong, since log time stops when the log is idle."""
    return f"{_EPOCH + timedelta(milliseconds=min(ms, _LAST_MS)):%Y-%m-%d %H:%M:%S} UTC"
