"""Retries a task that `on_exhausted="park"` has parked, as `resume` retries a dead letter."""

from tq.broker.machine import exhaustion
from tq.broker.machine.archive import start_over
from tq.broker.machine.commands import RetryTask
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.timeline import note_retry_of_parked
from tq.broker.machine.workflows.resume import reopen_failed_calls
from tq.broker.machine.workflows.rows import RESETTING, Durable
from tq.errors import InvalidStatus
from tq.messages import TaskRef
from tq.messages.workflows import FAILED
from tq.model.ids import to_text
from tq.model.task import NO_COUNTERS

RESTART_CHILDREN_MAX = 100
"""The most children that a restart searches for one whose compensation it would drop."""


def retry_exhausted(state: MachineState, task: LiveTask, command: RetryTask) -> TaskRef | InvalidStatus:
    owner = state.workflows.durable(task.seq)
    if command.restart and _may_need_compensation(state, owner):
        return InvalidStatus(
            f"a restart of the parked task {to_text(task.task_id)} could drop compensations that have not"
            " run; retry it without restart, or cancel it first"
        )
    unpark(state, task, command.max_retries, is_restart=command.restart)
    if command.restart:
        start_over(state, task)
        owner.is_restarting = True
        state.begin_phase(owner, RESETTING)
    else:
        assert task.extras is not None, "an owner has extras"
        task.extras.is_held, task.extras.missing = False, 0
        state.make_ready(task)
    return TaskRef(task.task_id, task.state)


def unpark(state: MachineState, task: LiveTask, max_retries: int, *, is_restart: bool = False) -> None:
    """Give an exhausted task new retries, and resume the children that it waits for.

    The caller must then release the task.

    Unlike a dead letter, it keeps its timeouts and the intended failures of its children. It would have ended
    if it had not caught them, so its code has already acted on them.
    """
    extras, old, owner = task.extras, task.policy, state.workflows.durable(task.seq)
    assert extras is not None and extras.exhaustion is not None, "the task awaits a retry"
    note_retry_of_parked(state, task, extras.exhaustion.parked_ms, is_restart=is_restart)
    exhaustion.clear(state, task)
    task.counters, extras.drain_kills = NO_COUNTERS, 0
    if max_retries >= 0:
        task.policy = state.intern_policy(
            old.queue_type, old.priority, old.timeout_ms, max_retries, old.retry
        )
    owner.keeps_cancels = False
    owner.retries += 1
    owner.parked_retries += 1
    owner.failed_calls = tuple([each for each in owner.failed_calls if _is_resumable(state, owner, each)])
    reopen_failed_calls(state, owner)


def _is_resumable(state: MachineState, owner: Durable, number: int) -> bool:
    call = state.workflows.step(owner.seq, number)
    child = state.find_ended(call.child_id)
    return call.state == FAILED and not (child is not None and exhaustion.is_intended_failure(state, child))


def _may_need_compensation(state: MachineState, owner: Durable) -> bool:
    if owner.has_compensations or owner.members > RESTART_CHILDREN_MAX:
        return True
    table = state.workflows
    children = (table.child(owner.seq, position) for position in range(owner.members))
    return any(
        child.task_id in state.live_tasks and table.step(owner.seq, child.step).has_compensation
        for child in children
    )
