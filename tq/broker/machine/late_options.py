"""Gives waiting tasks the options that their type declares only after their submit; see `DESIGN.md`.

Each task has been acknowledged under its own id, so none is merged into another. The oldest takes a unique
key, and debounced ones run in order.
"""

from tq.broker.machine import unique_keys
from tq.broker.machine.commands import ApplyOptions
from tq.broker.machine.flow.debounce import with_order
from tq.broker.machine.handlers.submit import check_queue_type_limit
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import LiveTask, TaskExtras
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.timers import EXPIRY
from tq.broker.machine.workflows.ordered_keys import under_held_keys
from tq.messages import Done, WorkflowNode
from tq.model.task import DEFAULT_PRIORITY, FlowSpec, TaskSpec


def awaits_options(state: MachineState, task: LiveTask) -> bool:
    """Whether the task's sender has left options out, and the task has never started."""
    if not task.policy.omitted or task.attempts:
        return False
    extras = task.extras
    if extras is None:
        return True
    has_steps = extras.is_owner and state.workflows.durable(task.seq).has_reached_steps
    return extras.parking is None and not has_steps


def apply_options(state: MachineState, command: ApplyOptions) -> Done:
    for spec in command.tasks:
        task = state.live_tasks.get(spec.task_id)
        if task is not None and awaits_options(state, task):
            _apply(state, task, spec)
    return Done()


def _apply(state: MachineState, task: LiveTask, spec: TaskSpec) -> None:
    old = task.policy
    names = spec.queue, spec.task_type
    if check_queue_type_limit(state, (spec,)):
        queue_type = old.queue_type
    else:
        queue_type = state.queue_types.get(names) or state.new_queue_type(*names)
    # An operator may have set a priority since the submit.
    priority = spec.priority if old.priority == DEFAULT_PRIORITY else old.priority
    policy = state.intern_policy(queue_type, priority, spec.timeout_ms, spec.max_retries, spec.retry)
    task = state.replace_policy(task, policy, _flow_of(state, task, spec, queue_type))
    if spec.unique_key or spec.expires_at_ms or spec.result_ttl_ms:
        task.extras = task.extras or TaskExtras()
        _set_extras(state, task, task.extras, spec)


def _flow_of(state: MachineState, task: LiveTask, spec: TaskSpec, queue_type: ReadyQueue) -> FlowSpec | None:
    if (flow := spec.flow) is None:
        return None if task.extras is None else task.extras.flow
    if flow.debounce_ms:
        flow = with_order(flow, spec.task_type)
        old = task.policy.queue_type
        is_collecting = state.flow.debounced.get((old.number, flow.debounce_key)) == task.task_id
        is_taken = queue_type is not old and (queue_type.number, flow.debounce_key) in state.flow.debounced
        if is_taken or not is_collecting:
            flow = flow.without_debounce()
    member = None if task.extras is None else task.extras.member
    if member is None or not member.parent_seq:
        return flow
    node = WorkflowNode(spec._replace(flow=flow))
    return under_held_keys(state, state.workflows.owner(member.parent_seq), (node,))[0].task.flow


def _set_extras(state: MachineState, task: LiveTask, extras: TaskExtras, spec: TaskSpec) -> None:
    if spec.unique_key and not extras.unique_key and unique_keys.find_holder(state, spec.unique_key) is None:
        extras.unique_key = spec.unique_key
        until_ms = task.created_ms + spec.unique_ttl_ms if spec.unique_ttl_ms else 0
        unique_keys.take_key(state, spec.unique_key, task.task_id, until_ms)
    if spec.expires_at_ms and not extras.expires_at_ms:
        extras.expires_at_ms = spec.expires_at_ms
        state.timers.add(extras.expires_at_ms, task.seq, EXPIRY, task)
    if spec.result_ttl_ms and not extras.result_ttl_ms:
        held = state.unique.get(extras.unique_key)
        # Deleting a task frees its unique key, so it is kept at least as long as the key.
        extras.result_ttl_ms = max(spec.result_ttl_ms, 0 if held is None else held.until_ms - task.created_ms)


HANDLERS: CommandHandlers = {ApplyOptions: apply_options}
