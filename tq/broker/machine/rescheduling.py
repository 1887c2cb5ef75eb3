"""Moves a delayed task to another time. It keeps its id, its keys, its counters and its expiry."""

from tq.broker.machine import exhaustion, isolation
from tq.broker.machine.commands import ChangeTask
from tq.broker.machine.records import LiveTask, TaskExtras
from tq.broker.machine.state import MachineState
from tq.broker.machine.timers import DUE
from tq.broker.machine.workflows.waits import find_suspended
from tq.errors import BadRequest, InvalidStatus, TqError
from tq.model.ids import to_text
from tq.model.limits import TIME_MS_MAX
from tq.model.task import BLOCKED, STATUS_OF_STATE


def is_repeat(state: MachineState, extras: TaskExtras | None, command: ChangeTask) -> bool:
    """Whether the task was already due at the requested time, so that a resend must not move a later wait."""
    return extras is not None and 0 < command.schedule_at_ms == extras.schedule_at_ms <= state.clock_ms


def plan_move(state: MachineState, task: LiveTask, command: ChangeTask) -> int | TqError:
    """Return the task's new due time, or why it cannot have it."""
    name, extras = f"task {to_text(task.task_id)}", task.extras or TaskExtras()
    if extras.exhaustion is not None:
        return exhaustion.only_retry_error(task)
    if extras.parking is not None or isolation.awaits_turn(task):
        return InvalidStatus(f"{name} waits for a worker that can run it, not for a time; see its status")
    if find_suspended(state, task) is not None:
        return InvalidStatus(f"{name} is in a sleep or wait of its own code; only run_now ends that early")
    if extras.is_held:
        return InvalidStatus(f"{name} waits for its workflow; reschedule the member that is scheduled")
    old_ms = task.due_ms
    if task.state == BLOCKED and extras.schedule_at_ms > state.clock_ms:
        old_ms = extras.schedule_at_ms
    if not old_ms:
        return InvalidStatus(
            f"{name} is {STATUS_OF_STATE[task.state]} and has no delay left;"
            " only a delayed, snoozed or retrying task can be rescheduled"
        )
    due_ms = command.schedule_at_ms or old_ms + command.shift_ms
    if due_ms > TIME_MS_MAX:
        return BadRequest(f"{name} cannot be moved beyond the year 9999")
    if not task.attempts and 0 < extras.expires_at_ms <= due_ms:
        return InvalidStatus(f"{name} would expire before that time; choose an earlier one, or send it anew")
    return due_ms


def move(state: MachineState, task: LiveTask, due_ms: int) -> None:
    """Give a waiting task a new due time.

    A task with dependencies still waits for them. Any other becomes ready if the time has passed.
    """
    if task.extras is None:
        task.extras = TaskExtras()
    task.extras.schedule_at_ms = due_ms
    task.updated_ms = state.clock_ms
    state.touched[task.seq] = task
    if task.state == BLOCKED:
        return
    if due_ms <= state.clock_ms:
        state.make_ready(task)
    else:
        state.timers.cancel(task.due_ms, DUE, task)
        task.due_ms = due_ms
        state.timers.add(due_ms, task.seq, DUE, task)
