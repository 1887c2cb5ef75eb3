"""Collapses the sends for one debounce key into the task that has not started yet.

A task that has started keeps its key until it ends, so that its retry cannot undo a newer task's work.
"""

from tq.broker.machine.flow.control import flow_of
from tq.broker.machine.flow.keys import declared_costs
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.unique_keys import extend_expiry
from tq.broker.tables import Table
from tq.model.task import BLOCKED, NAME_CHARS_MAX, PENDING, SCHEDULED, ConcurrencySpec, FlowSpec, TaskSpec

ORDER_SUFFIX = "#debounce"
"""The suffix of the name of the ordered limit that `with_order` adds to a debounced task."""


def with_order(flow: FlowSpec, task_type: str) -> FlowSpec:
    """Add an ordered concurrency limit for a task's debounce key, so that its tasks run in order.

    A task can have only one ordered limit, so one that it declares itself is kept instead.
    """
    if flow.is_ordered:
        return flow
    name = task_type[: NAME_CHARS_MAX - len(ORDER_SUFFIX)] + ORDER_SUFFIX
    order = ConcurrencySpec(1, flow.debounce_key, name, True)
    return flow.with_limits((order, *flow.concurrency_limits), flow.rates)


def as_sent(flow: FlowSpec) -> FlowSpec:
    """Return the flow control without the limit that `with_order` has added."""
    if not flow.concurrency_name.endswith(ORDER_SUFFIX):
        return flow
    return flow.with_limits(flow.more_concurrency, flow.rates)


def debounced_due_ms(flow: FlowSpec, first_ms: int, now_ms: int) -> int:
    """Return when a debounced task is due: one period from now, but within `max_wait` of the first send."""
    due_ms = now_ms + flow.debounce_ms
    return min(due_ms, first_ms + flow.debounce_max_wait_ms) if flow.debounce_max_wait_ms else due_ms


def collapse(state: MachineState, spec: TaskSpec, flow: FlowSpec) -> LiveTask | None:
    """Merge a send into the waiting task of its debounce key, which gets the payload and is postponed.

    Returns None if there is no such task.
    """
    queue_type = state.queue_types.get((spec.queue, spec.task_type))
    task_id = None if queue_type is None else state.flow.debounced.get((queue_type.number, flow.debounce_key))
    if task_id is None:
        return None
    task = state.live_tasks[task_id]
    state.flow.collapsed += 1
    state.payloads[task.seq] = spec.payload
    state.write(Table.PAYLOAD, task.seq, spec.payload)
    extras, first = flow_of(task)
    if flow.rate_cost_permille != first.rate_cost_permille or flow.more_rates != first.more_rates:
        _take_costs(state, task, flow)
    extend_expiry(state, task, spec.expires_at_ms)
    due_ms = debounced_due_ms(flow, task.created_ms, state.clock_ms)
    if due_ms > max(extras.schedule_at_ms, state.clock_ms):
        extras.schedule_at_ms = due_ms
        state.touched[task.seq] = task
        if task.state == PENDING:
            state.flow.dequeue(task)
        if task.state != BLOCKED:
            state.wait_until(task, SCHEDULED, due_ms)
    return task


def _take_costs(state: MachineState, task: LiveTask, latest: FlowSpec) -> None:
    """Give a debounced task the costs of its latest send.

    Costs depend on the arguments, so the latest send sets them too.
    """
    extras, flow = flow_of(task)
    rates = list(flow.rates)
    for position, (old, new) in enumerate(zip(flow.rates, latest.rates, strict=False)):
        if old.name == new.name:
            rates[position] = old._replace(cost_permille=new.cost_permille)
    extras.flow = flow.with_limits(flow.concurrency_limits, rates)
    extras.costs = declared_costs(extras.flow, len(extras.keys))
    state.touched[task.seq] = task
