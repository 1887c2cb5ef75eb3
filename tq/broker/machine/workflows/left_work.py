"""Registers the compensation of a call that has completed, and names finished work that may have none.

A task registers a compensation after its call has returned, so it can end in between. Two lists of its
`Durable` hold the calls to name then:

- `unreceived_calls` have completed since a run last got as far as it could, the latest at `completed_index`.
- `uncompensated_calls` were cancelled by the task's code, or had compensations that lapsed as they completed.
  Those that are stopped or timed out had running children, and are named even if the task completes,
  and after it has continued as new.
"""

from collections.abc import Iterable, Sequence

from tq.broker.machine.old_data import LEFT_WORK_VERSION
from tq.broker.machine.records import EndedRecord, Member
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.rows import (
    CANCELLING,
    COMPENSATING,
    FINISHING,
    IDLE,
    Composite,
    Durable,
    StepRecord,
)
from tq.messages.workflows import CALL, COMPENSATION, DONE, STEP
from tq.model.limits import WAITS_MAX
from tq.model.task import COMPLETED, DEAD_LETTER

NAMED_MAX = 5
"""Calls that a reason names; the rest are counted."""
_CALLS_TEXT = "; finished work of the call"


def on_child_completed(state: MachineState, caller: Durable, number: int) -> None:
    table = state.workflows
    call = table.step(caller.seq, number)
    record = None if caller.task_id in state.live_tasks else state.find_ended(caller.task_id)
    is_awaited = caller.spares_children and caller.phase in (CANCELLING, FINISHING)
    is_deleted = rows.is_being_deleted(caller) and not is_awaited
    has_moved_on = is_deleted or caller.discards(number) or (record and record.state == COMPLETED)
    if call.kind != CALL or has_moved_on:
        return
    if call.is_stopped and call.has_compensation:  # `stopped_calls` sends it
        _on_compensated(caller, number)
    elif call.has_compensation:
        _register(state, caller, number, call)
        _on_compensated(caller, number)
        is_retried_alone = record is not None and caller.phase in (IDLE, COMPENSATING)
        if is_retried_alone and caller.is_compensated:
            state.begin_phase(caller, COMPENSATING)
    elif call.is_cancelled:
        caller.uncompensated_calls = _with(caller.uncompensated_calls, number)
    else:
        caller.unreceived_calls, caller.completed_index = _with(caller.unreceived_calls, number), state.index


def _register(state: MachineState, caller: Durable, number: int, call: StepRecord) -> None:
    """The task never asks for this step, so it has no name to be found by, and is not progress.

    Its nodes stay in the call's row, since one entry may complete many children.
    """
    step = StepRecord(COMPENSATION, f"{call.name}/compensation", call.occurrence, state.clock_ms, call=number)
    state.workflows.write_step(caller, number, call._replace(has_compensation=False))
    state.workflows.write_step(caller, caller.steps, step)
    caller.steps, caller.reached, caller.has_compensations = caller.steps + 1, caller.reached + 1, True


def on_compensations_lapsed(state: MachineState, member: Member) -> None:
    """Call when a member with compensations completes. Its caller's failure will not send them."""
    table = state.workflows
    parent = table.owner(member.parent_seq)
    if isinstance(parent, Composite):
        *_, root = table.ancestry(parent)
        task = state.live_tasks.get(root.task_id)
        if (
            task is not None
            and task.extras is not None
            and task.extras.member is not None
            and root.parent_seq
        ):
            on_compensations_lapsed(state, task.extras.member)
    elif table.step(parent.seq, member.position).kind == CALL:
        parent.uncompensated_calls = _with(parent.uncompensated_calls, member.position)


def on_call_received(owner: Durable, number: int, *, is_cancelled: bool) -> None:
    if not is_cancelled:
        owner.last_reached = number
    if number in owner.unreceived_calls:
        owner.unreceived_calls = _without(owner.unreceived_calls, number)
        if is_cancelled:
            owner.uncompensated_calls = _with(owner.uncompensated_calls, number)


def on_compensation_saved(owner: Durable) -> None:
    """The compensation is for the task's last step, unless that may be another branch's call.

    A cancelled attempt cannot say which call it has received.
    """
    last, unreceived = owner.last_reached, owner.unreceived_calls
    if unreceived == (last,) or not (last in unreceived or owner.stopping_token):
        _on_compensated(owner, last)


def _on_compensated(owner: Durable, number: int) -> None:
    owner.unreceived_calls = _without(owner.unreceived_calls, number)
    owner.uncompensated_calls = _without(owner.uncompensated_calls, number)


def on_call_interrupted(owner: Durable, name: str) -> None:
    owner.interrupted_calls = (*owner.interrupted_calls, name)[:NAMED_MAX]
    owner.interruptions += 1


def on_stopped_call_interrupted(owner: Durable, number: int) -> None:
    owner.uncompensated_calls = _with(owner.uncompensated_calls, number)


def on_stopped_call_resumed(owner: Durable, number: int) -> None:
    _on_compensated(owner, number)


def on_call_left_behind(owner: Durable, number: int, call: StepRecord) -> None:
    """Call when a new round removes a step."""
    if number in owner.uncompensated_calls and _was_interrupted(call):
        owner.earlier_interrupted_calls = (*owner.earlier_interrupted_calls, call.name)[:NAMED_MAX]
        owner.earlier_interruptions += 1


def _was_interrupted(uncompensated: StepRecord) -> bool:
    return uncompensated.is_stopped or uncompensated.grace_ms > 0


def on_run_ended(owner: Durable, token: int) -> None:
    """Call when a run has ended by itself, having received each call that completed before its lease."""
    if token >= owner.completed_index:
        owner.unreceived_calls = ()


def on_run_resumed(owner: Durable, number: int) -> None:
    """Call when a warm run is given the outcome of this wait. It has received every earlier call."""
    owner.unreceived_calls = (number,) if number in owner.unreceived_calls else ()
    owner.completed_index = 0  # as if its lease began now


def name_left_work(state: MachineState, owner: Durable) -> None:
    """Add to the reason of a task that has ended. Call once its attempt and its children have stopped."""
    if state.version < LEFT_WORK_VERSION or owner.is_deleted or owner.is_restarting:
        return
    record = state.find_ended(owner.task_id)
    assert record is not None, "only a task that has ended winds down"
    if record.state == DEAD_LETTER:
        on_run_ended(owner, record.token)
    steps = {each: state.workflows.step(owner.seq, each) for each in owner.uncompensated_calls}
    stopped = {number: step.name for number, step in steps.items() if _was_interrupted(step)}
    names = [*owner.earlier_interrupted_calls, *stopped.values()]
    count = owner.earlier_interruptions + len(stopped)
    text = _describe_interrupted(names, count)
    if record.state != COMPLETED:
        text = (
            _describe_calls(state, owner, stopped)
            + _describe_interrupted([*owner.interrupted_calls, *names], owner.interruptions + count)
            + _describe_step(state, owner, record)
        )
    if text:
        state.ended_records[owner.task_id] = record._replace(
            reason=(record.reason or "completed" * (record.state == COMPLETED)) + text
        )


def without_left_work(reason: str) -> str:
    """Return a dead letter's reason as it was before `name_left_work`."""
    return reason.partition(_CALLS_TEXT)[0]


def _describe_calls(state: MachineState, owner: Durable, stopped: Iterable[int]) -> str:
    if not (numbers := sorted({*owner.unreceived_calls, *owner.uncompensated_calls}.difference(stopped))):
        return ""
    names = [state.workflows.step(owner.seq, each).name for each in numbers[:NAMED_MAX]]
    return f"{_describe_names(names, len(numbers))} (to undo it, pass compensate= to ctx.call)"


def _describe_interrupted(names: Sequence[str], count: int) -> str:
    return f"{_describe_names(names[:NAMED_MAX], count)} (cancelled while still running)" if count else ""


def _describe_names(names: Sequence[str], count: int) -> str:
    more = f" and {count - len(names)} more" if count > len(names) else ""
    return f"{_CALLS_TEXT}{'s' * (count > 1)} {', '.join(map(repr, names))}{more} may not be compensated"


def _describe_step(state: MachineState, owner: Durable, record: EndedRecord) -> str:
    """A new step resets the count of crashes, so a task that has one was interrupted after its last step."""
    if record.state == DEAD_LETTER or not (owner.reached and record.lost_workers):
        return ""
    step = state.workflows.step(owner.seq, owner.last_reached)
    is_finished = (step.kind, step.state) == (STEP, DONE)
    return f"; its worker was lost after the step {step.name!r}, which may not be compensated" * is_finished


def _with(numbers: tuple[int, ...], number: int) -> tuple[int, ...]:
    return (*_without(numbers, number), number)[-WAITS_MAX:]


def _without(numbers: tuple[int, ...], number: int) -> tuple[int, ...]:
    return tuple([each for each in numbers if each != number])
