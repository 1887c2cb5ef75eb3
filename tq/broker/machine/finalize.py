"""Finishes tasks: archives them, resolves dependents, releases unique keys and updates the meter."""

from __future__ import annotations

from tq.broker.machine.records import EndedRecord, Lease, LiveTask, TaskExtras
from tq.broker.machine.state import METER_MINUTES, MachineState, MinuteCounts
from tq.broker.machine.timers import UNIQUE
from tq.broker.tables import Table
from tq.ids import to_text
from tq.task import (
    ATTEMPTS_SHOWN_MAX,
    BLOCKED,
    COMPLETED,
    DEAD_LETTER,
    NO_COUNTERS,
    PENDING,
    RETRYING,
    SCHEDULED,
    STATUS_OF_STATE,
    Attempt,
)

MINUTE_MS = 60_000


def finish_task(
    state: MachineState, head: LiveTask, end: int, *, reason: str = "", hold: Lease | None = None
) -> None:
    """Move a live task to a final state and resolve its dependents.

    Any state but COMPLETED dead-letters the dependents transitively. Chains can be long, so this uses a stack
    instead of recursion. Dependents are pushed in seq order and a dependency always has the lower seq, so no
    task is pushed twice.
    """
    fallen = [(head, end, reason, hold)]
    while fallen:
        head, end, reason, hold = fallen.pop()
        _end_one(state, head, end, reason=reason, hold=hold)
        dependents = state.dependents.pop(head.task_id, None)
        if dependents is None:
            continue
        for dependent in sorted(dependents.values(), key=_seq):
            if end == COMPLETED:
                _one_fewer(state, dependent)
            else:
                fallen.append((dependent, DEAD_LETTER, failed_dependency_reason(head.task_id, end), None))


def failed_dependency_reason(task_id: bytes, end: int) -> str:
    return f"its dependency {to_text(task_id)} ended as {STATUS_OF_STATE[end]}"


def _end_one(state: MachineState, head: LiveTask, end: int, *, reason: str, hold: Lease | None) -> None:
    old = head.state
    state.transition(head, end)
    if old == PENDING:
        head.policy.kind.discard(head, head.policy.priority)
    elif old in (SCHEDULED, RETRYING):
        state.timers.mark_stale()
    del state.live_tasks[head.task_id]
    state.ended.append(head)
    state.changed_counts[head.policy.kind.number] = head.policy.kind
    _file(state, head, reason, hold)
    if head.extras is not None:
        _let_go(state, head, head.extras, old)
    if end == COMPLETED:
        state.runs_ms.append(state.clock_ms - hold.started_ms if hold else 0)
    elif end == DEAD_LETTER:
        state.failed_count += 1


def _file(state: MachineState, head: LiveTask, reason: str, hold: Lease | None) -> None:
    terms = head.policy
    record = EndedRecord(
        head.seq,
        terms.kind.number,
        terms.priority,
        terms.timeout_ms,
        terms.max_retries,
        terms.retry,
        head.state,
        head.created_ms,
        state.clock_ms,
        head.attempts,
        None if head.counters is NO_COUNTERS else head.counters,
        None if head.extras is None else head.extras.record(),
        reason,
        hold.worker_id if hold else "",
        hold.token if hold else 0,
        hold.started_ms if hold else 0,
    )
    state.ended_records[head.task_id] = record


def _one_fewer(state: MachineState, dependent: LiveTask) -> None:
    extras = dependent.extras
    assert extras is not None, "a dependent has extras"
    extras.missing -= 1
    if extras.missing:
        return
    if extras.schedule_at_ms > state.clock_ms:
        state.wait_until(dependent, SCHEDULED, extras.schedule_at_ms)
    else:
        state.make_ready(dependent)


def _let_go(state: MachineState, head: LiveTask, extras: TaskExtras, old: int) -> None:
    """Release a finished task's dependency links, expiry timer and unique key."""
    if old == BLOCKED:
        for dependency in extras.dependencies:
            siblings = state.dependents.get(dependency)
            if siblings is not None and siblings.pop(head.task_id, None) is not None and not siblings:
                del state.dependents[dependency]
    if extras.expires_at_ms and not head.attempts:
        state.timers.mark_stale()
    if extras.unique_key:
        _release_unique(state, extras.unique_key)


def _release_unique(state: MachineState, key: str) -> None:
    held = state.unique[key]
    if held.until_ms > state.clock_ms:
        state.timers.add(held.until_ms, 0, UNIQUE, key)
    else:
        del state.unique[key]
        state.write(Table.UNIQUE, key, None)


def update_meter(state: MachineState) -> None:
    """Add this entry's completions and dead letters to the current minute."""
    minute = state.clock_ms // MINUTE_MS
    completed, failed, run_ms = state.meter.get(minute, (0, 0, 0))
    counts = MinuteCounts(
        completed + len(state.runs_ms), failed + state.failed_count, run_ms + sum(state.runs_ms)
    )
    state.meter[minute] = counts
    state.write(Table.METER, minute, counts)
    if len(state.meter) > METER_MINUTES:
        oldest = min(state.meter)
        del state.meter[oldest]
        state.write(Table.METER, oldest, None)


def record_attempt(state: MachineState, head: LiveTask, hold: Lease, *, cause: int, error: str) -> None:
    """Store an unsuccessful attempt, keeping the last ATTEMPTS_SHOWN_MAX per task.

    A successful attempt is described by the task's EndedRecord instead.
    """
    attempt = Attempt(
        head.attempts, hold.worker_id, hold.token, hold.started_ms, state.clock_ms, int(cause), error
    )
    state.attempts.append((head, attempt))
    state.write(Table.ATTEMPT, (head.seq, head.attempts), attempt)
    if head.attempts > ATTEMPTS_SHOWN_MAX:
        state.write(Table.ATTEMPT, (head.seq, head.attempts - ATTEMPTS_SHOWN_MAX), None)


def expired_reason() -> str:
    return "it had not started when it expired"


def _seq(head: LiveTask) -> int:
    return head.seq
