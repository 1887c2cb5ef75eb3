"""The Tick command: schedules, retries, expiries, lease deadlines and unique key TTLs."""

from tq.broker.machine import abandoned, isolation, parking
from tq.broker.machine.commands import TICK_TASKS_MAX, Tick
from tq.broker.machine.finalize import expired_reason, finish_task, resolve_deferred
from tq.broker.machine.handlers.prefetch import mark_suspect, requeue_unstarted
from tq.broker.machine.handlers.settle import note_outcome, resolve_attempt
from tq.broker.machine.late_reports import await_report
from tq.broker.machine.old_data import CALL_TIMEOUTS_VERSION
from tq.broker.machine.records import PREFETCHED, RESERVED, LiveTask
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.timers import DUE
from tq.broker.machine.workflows.calls import time_out_calls
from tq.broker.machine.workflows.scheduled import expire_run, is_run
from tq.broker.tables import Table
from tq.messages import Done, SettleItem
from tq.model.task import EXPIRED, Cause


def tick(state: MachineState, command: Tick) -> Done:
    """Process up to TICK_TASKS_MAX due items, leaving the rest to the next tick."""
    overrun = state.deadlines.due(state.clock_ms, TICK_TASKS_MAX)
    for task in overrun:
        if task.lease is not None and task.lease.mode == RESERVED:
            isolation.start(state, task, task.lease)
        else:
            _time_out(state, task)
    left = TICK_TASKS_MAX - len(overrun)
    left -= abandoned.free_overdue(state, left)
    while left and (timer := state.timers.pop_due(state.clock_ms)) is not None:
        subject = timer[3]
        if isinstance(subject, str):
            # Stale key timers must not count towards the limit, because a restored node does not have them.
            left -= _free_unique(state, subject, timer[0])
            continue
        left -= 1
        if timer[2] == DUE:
            if subject.extras is not None and subject.extras.parking is not None:
                left = max(0, left + 1 - parking.PARKED_WEIGHT)
            _on_due(state, subject)
        elif is_run(state, subject):
            left = max(0, left - expire_run(state, subject))
        else:
            finish_task(state, subject, EXPIRED, reason=expired_reason())
    resolve_deferred(state)
    return Done()


def _on_due(state: MachineState, task: LiveTask) -> None:
    if isolation.awaits_turn(task):
        task.due_ms = 0
        state.requeue(task)  # it keeps its place, or a backlog would put it off
        return
    state.make_ready(task)
    if task.extras is not None:
        parking.end_backoff(state, task)
        if task.extras.is_owner and state.version >= CALL_TIMEOUTS_VERSION:
            time_out_calls(state, state.workflows.durable(task.seq))


def _free_unique(state: MachineState, key: str, until_ms: int) -> bool:
    held = state.unique.get(key)
    if held is None or held.task_id in state.live_tasks or held.until_ms != until_ms:
        return False
    del state.unique[key]
    state.write(Table.UNIQUE, key, None)
    return True


def _time_out(state: MachineState, task: LiveTask) -> None:
    """Time out an attempt that its worker failed to stop. The slot stays in use until the worker settles."""
    lease = state.revoke(task, "timeout")
    if lease.mode == PREFETCHED:
        mark_suspect(task)
        requeue_unstarted(state, task)
        return
    text = (
        f"still running {task.policy.timeout_ms / 1000:g} s after it started,"
        f" and worker {lease.worker_id} did not end it"
    )
    note_outcome(state, task, lease, SettleItem(task.task_id, lease.token, Cause.TIMEOUT, error=text))
    resolve_attempt(state, task, lease, cause=Cause.TIMEOUT, error=text)
    await_report(state, lease)


HANDLERS: CommandHandlers = {Tick: tick}
