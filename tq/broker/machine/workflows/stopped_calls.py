"""Stops the child of a call that its task's code has cancelled, and undoes it if it completes all the same.

1. A child without a compensation is cancelled, unless it has ended.
2. A child with one gets FINISH_MS if it is running, and is cancelled otherwise. If it has not ended by then,
   the task's reason will name it.
3. If such a child has completed, its compensation is sent at once. It is no member of the task and has its
   own copy of the child's result, so it outlives the task's end, next round and deletion. If that result is
   a reference, the child outlives them too.
4. If the task asks for the call again, the child resumes, unless its work is undone.
5. A task that continues as new stops each call that its run was still waiting for.

While children have time to finish, their task begins no pass that could cancel or delete them.
"""

from tq.broker.machine.references import note_copy
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import members, rows
from tq.broker.machine.workflows.compensations import saved_part
from tq.broker.machine.workflows.finishing import FINISH_MS, has_lease
from tq.broker.machine.workflows.left_work import on_stopped_call_interrupted, on_stopped_call_resumed
from tq.broker.machine.workflows.members import BYTES_PER_WORK, cancel_member, ended_member, membership
from tq.broker.machine.workflows.ordered_keys import under_held_keys
from tq.broker.machine.workflows.resume import revive_member
from tq.broker.machine.workflows.rows import CANCELLING, FINISHING, Durable, StepRecord
from tq.broker.machine.workflows.steps import step_view
from tq.broker.machine.workflows.submit import add_part
from tq.errors import TqError
from tq.messages import Step
from tq.messages.workflows import CANCELLED_TEXT, FAILED, WAITING
from tq.model.ids import to_text
from tq.model.task import CANCELLED, COMPLETED


def stop(state: MachineState, owner: Durable, number: int) -> StepRecord:
    """Stop a call that the task has given up on, and return the call."""
    table = state.workflows
    call = table.step(owner.seq, number)
    has_compensation = table.read(rows.value_key(owner.seq, number)) is not None
    if call.child_id not in state.live_tasks and not (has_compensation and _has_completed(state, call)):
        return call
    # With a `failed_at` of 0 the failure is final, so nobody else can retry the child.
    call = call._replace(state=FAILED, ended_ms=state.clock_ms, error=CANCELLED_TEXT, failed_at=0)
    table.write_step(owner, number, call._replace(is_stopped=True, value_bytes=-1))
    if has_compensation and has_lease(state, call.child_id)[0]:
        owner.stopping_calls += (number,)
        state.continue_pass(owner)
    else:
        _settle(state, owner, number)
    return table.step(owner.seq, number)


def comes_first(owner: Durable) -> bool:
    """Whether a task must stop its cancelled calls' children before its other background work.

    Cancelling its other children need not wait.
    """
    return bool(owner.stopping_calls) and (owner.phase != CANCELLING or owner.rewind is not None)


def advance(state: MachineState, owner: Durable) -> int:
    """Cancel or compensate the children of cancelled calls that have ended or are out of time.

    Returns the work done.
    """
    table, work = state.workflows, 0
    while owner.stopping_calls and work < members.SLICE_MEMBERS_MAX:
        number = owner.stopping_calls[0]
        call = table.step(owner.seq, number)
        if not call.is_stopped:  # `continuation` has listed it
            _unlist(state, owner, number)
            work += members.SLICE_MEMBERS_MAX if stop(state, owner, number).undo_id else 1
            continue
        if call.child_id in state.live_tasks and (due_ms := call.ended_ms + FINISH_MS) > state.clock_ms:
            if owner.seq not in table.alarms:
                table.set_alarm(owner.seq, state.next_sequence(), due_ms)
            return work
        work += 1 + _settle(state, owner, number)
    state.continue_pass(owner)
    return work


def resume(state: MachineState, owner: Durable, number: int) -> Step | None:
    """Resume a cancelled call that the task asks for again.

    If its child cannot continue, return the reply.
    """
    table = state.workflows
    call = table.step(owner.seq, number)
    if call.child_id not in state.live_tasks:
        _settle(state, owner, number)
        call = table.step(owner.seq, number)
        view = step_view(call)._replace(position=0, is_cancelled=False)
        child = ended_member(state, call.child_id)
        if call.undo_id:
            undo = state.live_tasks.get(call.undo_id) or state.find_ended(call.undo_id)
            is_awaited = undo is not None and undo.state != COMPLETED
            return view._replace(is_undone=True, undo_id=call.undo_id if is_awaited else None)
        if child.state == COMPLETED:  # its compensation was refused
            return view
        if table.is_winding_down(child):
            return view._replace(state=WAITING, error="")
        if child.state == CANCELLED and isinstance(revive_member(state, call.child_id, child), TqError):
            own = table.owner(child.seq) if child.is_owner else None
            return view._replace(is_undone=isinstance(own, Durable) and own.is_compensated)
    _unlist(state, owner, number)
    on_stopped_call_resumed(owner, number)
    resumed = call._replace(state=WAITING, ended_ms=0, error="", position=0, cancelled_ms=0)
    table.write_step(owner, number, resumed._replace(is_stopped=False, is_cancelled=False))
    return None


def _has_completed(state: MachineState, call: StepRecord) -> bool:
    return call.child_id not in state.live_tasks and ended_member(state, call.child_id).state == COMPLETED


def _unlist(state: MachineState, owner: Durable, number: int) -> None:
    if number in owner.stopping_calls:
        owner.stopping_calls = tuple([each for each in owner.stopping_calls if each != number])
        if not owner.stopping_calls and owner.phase != FINISHING:
            state.workflows.remove_alarm(owner.seq)


def _settle(state: MachineState, owner: Durable, number: int) -> int:
    """Cancel the child of a cancelled call, or compensate it if it has completed. Return the work done."""
    was_running = number in owner.stopping_calls
    _unlist(state, owner, number)
    call = state.workflows.step(owner.seq, number)
    if _has_completed(state, call):
        return 0 if call.undo_id else _undo(state, owner, number, call)
    if was_running and call.has_compensation and call.child_id in state.live_tasks:
        on_stopped_call_interrupted(owner, number)
    cancel_member(state, call.child_id, f"task {to_text(owner.task_id)} cancelled its call {call.name!r}")
    return 0


def _undo(state: MachineState, owner: Durable, number: int, call: StepRecord) -> int:
    part, is_input_raw = saved_part(state, owner, number)
    root, *others = under_held_keys(state, owner, part.nodes)
    spec = root.task._replace(result_ttl_ms=0)  # a new call may have to await it
    first_seq = state.sequence + 1
    reply = add_part(state, part._replace(nodes=(root._replace(task=spec), *others)), None)
    if isinstance(reply, TqError):
        error = f"{CANCELLED_TEXT} too late, and its compensation was refused: {reply.text}"
        state.workflows.write_step(owner, number, call._replace(error=error))
        return part.total
    error = f"{CANCELLED_TEXT} too late, so task {to_text(reply.task_id)} compensates it"
    state.workflows.write_step(owner, number, call._replace(error=error, undo_id=reply.task_id))
    task = state.live_tasks.get(reply.task_id)
    if task is None or task.seq < first_seq:  # it has expired, or the code has given it an id that is in use
        return part.total
    extras, member = membership(task)
    extras.member = member._replace(input_seq=state.next_sequence(), is_input_raw=is_input_raw)
    result = state.find_result(call.child_seq)
    state.store_result(extras.member.input_seq, result)
    note_copy(state, task.seq, call.child_id, result)
    return part.total + len(result) // BYTES_PER_WORK
