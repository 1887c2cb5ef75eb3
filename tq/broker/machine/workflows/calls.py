"""Resolves a task's calls from the state of their children, and enforces their timeouts."""

from tq.broker.machine.exhaustion import is_intended_failure
from tq.broker.machine.old_data import FAILED_CALLS_VERSION, TIMEOUT_GRACE_VERSION, WIND_DOWN_VERSION
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.finishing import FINISH_MS, has_lease
from tq.broker.machine.workflows.handled_failures import set_handled
from tq.broker.machine.workflows.left_work import on_stopped_call_interrupted
from tq.broker.machine.workflows.members import cancel_member
from tq.broker.machine.workflows.resume import revive_member
from tq.broker.machine.workflows.rows import Durable, StepRecord
from tq.broker.machine.workflows.saved_exceptions import saved_exception
from tq.broker.machine.workflows.steps import step_view
from tq.errors import TqError
from tq.messages import Step, StepRef
from tq.messages.workflows import CALL, DONE, FAILED, TIMED_OUT, WAITING
from tq.model.ids import to_text
from tq.model.limits import WAITS_MAX
from tq.model.task import COMPLETED


def call_outcome(state: MachineState, owner: Durable, number: int, ref: StepRef) -> Step:
    """Return a call's outcome from its child's state.

    A failed child is revived if its caller has been retried manually since.

    A failure is reported once the child has wound down, so that its compensations cannot undo a fallback.
    """
    table = state.workflows
    step = table.step(owner.seq, number)
    if step.state == TIMED_OUT or step.is_final_failure(owner):
        return step_view(step, step.exception or None)
    if step.exception:
        step = step._replace(exception=b"")
    record = state.find_ended(step.child_id)
    if record is not None and record.state == COMPLETED:
        result = state.find_result(step.child_seq)
        step = step._replace(state=DONE, ended_ms=record.ended_ms, value_bytes=len(result), error="")
        return step_view(table.write_step(owner, number, step), result)
    is_retried = _is_retried(state, owner, step, record)
    revival = None
    if record is not None and is_retried:
        revival = revive_member(state, step.child_id, record, is_implied=owner.keeps_cancels)
    if is_retried and step.due_ms:
        step = step.with_new_deadline(state.clock_ms)
    step = step._replace(retries=owner.retries)
    step = _cancel_if_overdue(state, owner, number, step)
    record = None if step.child_id in state.live_tasks else state.find_ended(step.child_id)
    if record is None or (state.version >= WIND_DOWN_VERSION and table.is_winding_down(record)):
        step = step._replace(state=WAITING, ended_ms=0 if record is None else record.ended_ms, error="")
        return step_view(table.write_step(owner, number, step))
    error = record.reason
    if state.version >= FAILED_CALLS_VERSION:
        _remember_failure(owner, number)
        error += f"; {revival.text}" if isinstance(revival, TqError) else ""
    end = TIMED_OUT if 0 < step.due_ms <= record.ended_ms else FAILED
    step = step._replace(state=end, ended_ms=record.ended_ms, error=error, failed_at=owner.reached)
    if ref.takes_exception and end == FAILED:
        step = step._replace(exception=saved_exception(table, state.find_ended, record))
    return step_view(table.write_step(owner, number, step), step.exception or None)


def _is_retried(state: MachineState, owner: Durable, step: StepRecord, child: EndedRecord | None) -> bool:
    """Whether a task's retry also retries this child.

    The retry of a parked task does not reach a child whose failure was intended.
    """
    if step.retries >= owner.retries:
        return False
    has_ended_since = step.retries < owner.retries - owner.parked_retries
    return has_ended_since or child is None or not is_intended_failure(state, child)


def with_intent(state: MachineState, call: Step) -> Step:
    """Return a failed call with `is_intended` set, which decides if it ends the caller or can park it."""
    child = state.find_ended(call.child_id or b"")
    return call._replace(is_intended=child is not None and is_intended_failure(state, child))


def mark_uncaught(state: MachineState, owner: Durable, number: int) -> None:
    """Record that the code has not handled a call's failure, so that a manual retry repeats the call.

    Otherwise the steps that other branches have reached since would make the failure final.
    """
    step = state.workflows.step(owner.seq, number)
    if step.state in (FAILED, TIMED_OUT):
        state.workflows.write_step(owner, number, step._replace(failed_at=owner.reached))
        set_handled(state, step.child_id, is_handled=False)
        _remember_failure(owner, number)


def _remember_failure(owner: Durable, number: int) -> None:
    others = [each for each in owner.failed_calls if each != number]
    owner.failed_calls = (*others, number)[-WAITS_MAX:]


def time_out_calls(state: MachineState, owner: Durable) -> None:
    """Time out the calls of a suspended task that is due.

    Its children may occupy every worker slot, so the task cannot run to find that out itself.
    """
    for number in owner.waits:
        step = state.workflows.step(owner.seq, number)
        if step.kind == CALL:
            _cancel_if_overdue(state, owner, number, step)


def _cancel_if_overdue(state: MachineState, owner: Durable, number: int, step: StepRecord) -> StepRecord:
    """Cancel the child of a call that has timed out.

    A running child with a compensation first gets FINISH_MS, because only its result can be undone.
    """
    if not 0 < step.due_ms <= state.clock_ms:
        return step
    if step.has_compensation and state.version >= TIMEOUT_GRACE_VERSION and step.child_id in state.live_tasks:
        if step.grace_ms:
            on_stopped_call_interrupted(owner, number)
        elif has_lease(state, step.child_id)[0]:
            due_ms = state.clock_ms + FINISH_MS
            later = step._replace(due_ms=due_ms, grace_ms=due_ms - step.due_ms)
            return state.workflows.write_step(owner, number, later)
    cancel_member(state, step.child_id, f"the call {step.name!r} of task {to_text(owner.task_id)} timed out")
    return step
