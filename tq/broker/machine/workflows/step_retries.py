"""Retries a dead-lettered, cancelled or parked task from one of its steps."""

from tq.broker.machine import exhaustion, parking
from tq.broker.machine.commands import RetryTask, RewindPlan
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import streams
from tq.broker.machine.workflows.continuation import begin_rewind
from tq.broker.machine.workflows.exhausted_retries import unpark
from tq.broker.machine.workflows.resume import resume
from tq.broker.machine.workflows.rewind_plans import (
    changed_error,
    plan_rewind,
    revision_of,
    unknown_step_error,
)
from tq.broker.machine.workflows.rows import Durable, Rewind
from tq.errors import BadRequest, InvalidStatus, TqError
from tq.messages import TaskRef
from tq.model.ids import to_text
from tq.model.task import NO_COUNTERS


def retry_from_step(
    state: MachineState, task: LiveTask | EndedRecord, command: RetryTask
) -> TaskRef | TqError:
    """Discard a step and those that depend on it, and retry the task.

    task: it is parked, or has ended without completing.
    """
    if command.restart:
        return BadRequest("restart discards all steps, so it cannot be combined with from_step")
    table = state.workflows
    owner = table.owner(task.seq) if table.has_owner(task.seq) else None
    if not isinstance(owner, Durable):
        return unknown_step_error(command.task_id, command.from_step, [])
    plan = _check_state(task, owner) or _find_plan(state, task, owner, command)
    if isinstance(plan, TqError):
        return plan
    rewind = Rewind(plan.first, plan.tie, plan.dropped, plan.members, owner.reached, is_continuing=False)
    if isinstance(task, LiveTask):
        reply: TaskRef | TqError = _hold_parked(state, task, command.max_retries)
    else:
        owner.rewind = rewind  # so that it is revived with a hold
        reply = resume(state, command.task_id, task, command.max_retries, restart=False)
        owner.rewind = None
    if isinstance(reply, TaskRef):
        _go_back(state, owner, plan)
        begin_rewind(state, owner, rewind)
    return reply


def _check_state(task: LiveTask | EndedRecord, owner: Durable) -> InvalidStatus | None:
    name = f"task {to_text(owner.task_id)}"
    if isinstance(task, LiveTask) and task.lease is not None:
        return InvalidStatus(f"{name} is parked, but a worker is trying it now; try again")
    if owner.is_discarding:
        return InvalidStatus(f"{name} ended while it was discarding its steps; retry it without from_step")
    if owner.refuses_signals:
        return InvalidStatus(f"{name} has handed its signals on, so it cannot go back to an earlier step")
    return None


def _find_plan(
    state: MachineState, task: LiveTask | EndedRecord, owner: Durable, command: RetryTask
) -> RewindPlan | TqError:
    if command.plan is not None:
        is_current = tuple(command.plan.revision) == revision_of(task, owner)
        return command.plan if is_current else changed_error(owner.task_id)
    steps = {number: state.workflows.step(owner.seq, number) for number in range(owner.steps)}
    return plan_rewind(state.workflows, state.live_tasks, owner, steps, command.from_step)


def _hold_parked(state: MachineState, task: LiveTask, max_retries: int) -> TaskRef:
    if exhaustion.exhaustion_of(task) is not None:
        unpark(state, task, max_retries)
        return TaskRef(task.task_id, task.state)
    parking.clear(state, task)
    task = state.hold(task)
    task.counters, old = NO_COUNTERS, task.policy
    if max_retries >= 0:
        task.policy = state.intern_policy(
            old.queue_type, old.priority, old.timeout_ms, max_retries, old.retry
        )
    return TaskRef(task.task_id, task.state)


def _go_back(state: MachineState, owner: Durable, plan: RewindPlan) -> None:
    owner.void_steps, owner.depth, owner.last_reached = tuple(plan.void_steps), plan.depth, plan.last_reached
    owner.failed_calls = tuple([each for each in owner.failed_calls if each < plan.first])
    streams.rewind_round(state, owner.seq)
