"""Commands that cancel, change, retry or delete tasks, pause queues, free kinds and raise the version."""

from __future__ import annotations

from tq.broker.machine.commands import (
    CancelTask,
    ChangeTask,
    DeleteTasks,
    FreeKinds,
    RaiseVersion,
    RetryTask,
    SetPause,
)
from tq.broker.machine.finalize import finish_task, record_attempt
from tq.broker.machine.handlers.submit import find_failed_dependency, link_dependencies
from tq.broker.machine.records import EndedRecord, LiveTask, extras_from_record
from tq.broker.machine.state import INDEX_CLASS, CommandHandlers, MachineState, Pause, UniqueKeyOwner
from tq.broker.machine.versions import BASE_VERSION
from tq.broker.tables import Table
from tq.errors import InvalidStatus, TaskNotFound, TqError
from tq.ids import to_text
from tq.messages import Done, Purged, TaskRef
from tq.task import (
    ATTEMPTS_SHOWN_MAX,
    BLOCKED,
    CANCELLED,
    DEAD_LETTER,
    IN_PROGRESS,
    PENDING,
    RETRYING,
    SCHEDULED,
    STATUS_OF_STATE,
    Cause,
)


def cancel_task(state: MachineState, command: CancelTask) -> TaskRef | TqError:
    """Cancel a live task at once. If it is running, its slot stays in use until the worker settles it."""
    task = state.live_tasks.get(command.task_id)
    if task is None:
        return _not_live(state, command.task_id, "cancelled")
    if task.state != IN_PROGRESS:
        finish_task(state, task, CANCELLED, reason="cancelled while it waited")
        return TaskRef(command.task_id, CANCELLED)
    if not command.force:
        return InvalidStatus(f"task {to_text(command.task_id)} is running; cancel it with force to stop it")
    lease = state.revoke(task, "cancelled")
    text = "cancelled while it ran"
    record_attempt(state, task, lease, cause=Cause.CANCELLED, error=text)
    finish_task(state, task, CANCELLED, reason=text, lease=lease)
    return TaskRef(command.task_id, CANCELLED)


def change_task(state: MachineState, command: ChangeTask) -> TaskRef | TqError:
    """Apply both changes or neither. `run_now` has no effect on a task that is already pending."""
    task_id = command.task_id
    task = state.live_tasks.get(task_id)
    if task is None:
        return _not_live(state, task_id, "updated")
    if task.state == IN_PROGRESS:
        return InvalidStatus(f"task {to_text(task_id)} is running; only waiting tasks can be updated")
    if command.run_now and task.state == BLOCKED:
        return InvalidStatus(f"task {to_text(task_id)} cannot run until its dependencies complete")
    if command.priority is not None and command.priority != task.policy.priority:
        state.set_priority(task, command.priority)
        task = state.live_tasks[task_id]
    if command.run_now and task.state in (SCHEDULED, RETRYING):
        if task.extras is not None:
            task.extras.schedule_at_ms = min(task.extras.schedule_at_ms, state.clock_ms)
        state.make_ready(task)
        state.timers.mark_stale()
    return TaskRef(task_id, task.state)


def _not_live(state: MachineState, task_id: bytes, done: str) -> TqError:
    record = state.find_ended(task_id)
    if record is None:
        return TaskNotFound(f"no task {to_text(task_id)}")
    return InvalidStatus(
        f"task {to_text(task_id)} ended as {STATUS_OF_STATE[record.state]} and cannot be {done}"
    )


def retry_task(state: MachineState, command: RetryTask) -> TaskRef | TqError:
    """Requeue a dead-lettered or cancelled task, resetting its counters and keeping its history."""
    task_id = command.task_id
    task = state.live_tasks.get(task_id)
    if task is not None:
        return InvalidStatus(
            f"task {to_text(task_id)} is {STATUS_OF_STATE[task.state]};"
            " only dead-lettered and cancelled tasks"
            " can be retried"
        )
    record = state.find_ended(task_id)
    if record is None:
        return TaskNotFound(f"no task {to_text(task_id)}")
    if record.state not in (DEAD_LETTER, CANCELLED):
        return _not_live(state, task_id, "retried")
    return _resubmit(state, task_id, record, command.max_retries)


def _resubmit(
    state: MachineState, task_id: bytes, record: EndedRecord, max_retries: int
) -> TaskRef | TqError:
    kind = state.kinds_by_number[record.kind]
    max_retries = record.max_retries if max_retries < 0 else max_retries
    policy = state.intern_policy(kind, record.priority, record.timeout_ms, max_retries, record.retry)
    extras = extras_from_record(record.extras)
    task = LiveTask(task_id, record.seq, policy, PENDING, record.created_ms, extras)
    if extras is not None:
        failed_dependency = find_failed_dependency(state, task, extras)
        if failed_dependency:
            return InvalidStatus(
                f"task {to_text(task_id)} cannot run: {failed_dependency}; retry that one first"
            )
        if extras.unique_key and not _acquire_key(state, task_id, extras.unique_key):
            return _key_is_taken(state, task_id, extras.unique_key)
        link_dependencies(state, task, extras)
        # A manual retry ignores the original schedule and expiry.
        extras.expires_at_ms, extras.schedule_at_ms = 0, 0
        if extras.missing:
            task.state = BLOCKED
    task.order = state.next_sequence()
    task.attempts = record.attempts
    # If the task finished in this same entry, its old index row is still in the store.
    earlier = state.touched.get(record.seq)
    task.indexed_class = earlier.indexed_class if earlier is not None else 0
    _unarchive(state, task_id, record)
    if extras is not None and extras.flow is not None:
        state.flow.add(task, is_new=False)
    state.add_task(task)
    task.updated_ms = state.clock_ms
    return TaskRef(task_id, task.state)


def _acquire_key(state: MachineState, task_id: bytes, key: str) -> bool:
    """Keep or acquire the unique key for a retried task. Return False if another task owns it."""
    held = state.unique.get(key)
    if held is not None and held.task_id == task_id:
        return True
    if held is not None and (held.task_id in state.live_tasks or held.until_ms > state.clock_ms):
        return False
    state.unique[key] = UniqueKeyOwner(task_id, 0)
    state.write(Table.UNIQUE, key, state.unique[key])
    return True


def _key_is_taken(state: MachineState, task_id: bytes, key: str) -> InvalidStatus:
    held = state.unique[key]
    other = state.live_tasks.get(held.task_id)
    why = "has ended, and the key's time-to-live has not passed"
    if other is not None:
        why = f"is {STATUS_OF_STATE[other.state]}"
    return InvalidStatus(
        f"task {to_text(task_id)} has the unique key {key!r},"
        f" which now belongs to task {to_text(held.task_id)},"
        f" and that one {why}; retry this one later, or submit its work without the key"
    )


def _unarchive(state: MachineState, task_id: bytes, record: EndedRecord) -> None:
    """Remove a finished task from the archive and its counts."""
    kind = state.kinds_by_number[record.kind]
    kind.counts[record.state] -= 1
    state.totals[record.state] -= 1
    state.changed_counts[record.kind] = kind
    # A task that finished in this entry has no rows yet; deleting them is harmless.
    state.ended_records.pop(task_id, None)
    state.write(Table.ENDED, task_id, None)
    state.write(Table.INDEX, (INDEX_CLASS[record.state], record.kind, record.seq), None)
    if record.extras is not None and (key := record.expiry_key()):
        state.write(Table.INDEX, key, None)
    state.deleted[task_id] = None


def delete_tasks(state: MachineState, command: DeleteTasks) -> Purged:
    purged = 0
    for task_id in command.task_ids:
        record = state.find_ended(task_id)
        if record is None or command.state not in (0, record.state):
            continue
        _unarchive(state, task_id, record)
        key = record.extras[2] if record.extras is not None else ""
        if key and key in state.unique and state.unique[key].task_id == task_id:
            del state.unique[key]
            state.write(Table.UNIQUE, key, None)
        for table in (Table.PAYLOAD, Table.RESULT, Table.EXTRA):
            state.write(table, record.seq, None)
        # A successful last attempt writes no row and evicts none, so one extra old row may remain.
        for number in range(max(1, record.attempts - ATTEMPTS_SHOWN_MAX), record.attempts + 1):
            state.write(Table.ATTEMPT, (record.seq, number), None)
        purged += 1
    return Purged(purged, False)


def set_pause(state: MachineState, command: SetPause) -> Done:
    if command.paused:
        pause = state.pauses[command.queue] = Pause(command.reason, state.clock_ms)
        state.write(Table.QUEUE, command.queue, pause)
    elif state.pauses.pop(command.queue, None) is not None:
        state.write(Table.QUEUE, command.queue, None)
    for kind in state.kinds_by_queue.get(command.queue, ()):
        kind.set_paused(command.paused)
    return Done()


def free_kinds(state: MachineState, command: FreeKinds) -> Done:
    queues: dict[str, None] = {}
    for number in command.numbers:
        kind = state.kinds_by_number.get(number)
        if kind is None or any(kind.counts):
            continue
        del state.kinds_by_number[number], state.kinds[kind.queue, kind.task_type]
        state.changed_counts.pop(number, None)
        state.write(Table.KIND, number, None)
        state.write(Table.COUNT, number, None)
        queues[kind.queue] = None
    for queue in queues:
        kept = [kind for kind in state.kinds_by_queue[queue] if kind.number in state.kinds_by_number]
        if kept:
            state.kinds_by_queue[queue] = kept
        else:
            del state.kinds_by_queue[queue]
    return Done()


def raise_version(state: MachineState, command: RaiseVersion) -> Done:
    if state.version == BASE_VERSION:
        # Version 1 does not store this, so restarted nodes disagree on it. Use a common upper bound.
        state.imported_seq = state.sequence
    state.version = max(state.version, command.version)
    return Done()


HANDLERS: CommandHandlers = {
    CancelTask: cancel_task,
    ChangeTask: change_task,
    RetryTask: retry_task,
    DeleteTasks: delete_tasks,
    SetPause: set_pause,
    FreeKinds: free_kinds,
    RaiseVersion: raise_version,
}
