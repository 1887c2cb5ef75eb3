"""Rates whose tasks have costs.

A key is open while it can pay for one start, and a larger cost is checked when the task is chosen.

A chosen task that the bucket cannot pay for reserves the key, which closes until it can. That keeps cheaper
tasks from draining the bucket again and again.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import cast

from tq.broker.machine.flow.keys import QUEUE, TYPE, Key, Reservation
from tq.broker.machine.records import Lease, LiveTask, TaskExtras
from tq.broker.machine.sessions import ConsumerGroup, Session
from tq.broker.machine.state import MachineState
from tq.model.task import UNIT_COST


def find_shortfall(state: MachineState, task: LiveTask) -> tuple[Key, Reservation] | None:
    """Find the rate that needs longest to pay this task's cost, with its reservation. None if all can pay."""
    assert task.extras is not None, "a keyed task has extras"
    slowest, due_ms = None, state.clock_ms
    for key, cost in zip(task.extras.keys, task.extras.costs, strict=False):
        if cost > UNIT_COST and (affords_ms := key.affords_ms(cost)) > due_ms:
            slowest, due_ms = (key, Reservation(task.task_id, cost)), affords_ms
    return slowest


def find_reserver(state: MachineState, task: LiveTask, extras: TaskExtras) -> tuple[LiveTask, Session] | None:
    """Return another task that has reserved one of this task's keys and can start now, and a free session.

    It goes first, even if it has a lower priority or other workers serve it.
    """
    for key in extras.keys:
        if key.reservation is not None and key.reservation.task_id != task.task_id:
            reserver = state.live_tasks[key.reservation.task_id]
            serving = cast("list[ConsumerGroup]", reserver.policy.queue_type.groups)
            groups = [group for group in serving if group.free]
            if groups and _is_eligible(state, reserver):
                group = min(groups, key=attrgetter("key"))
                return reserver, group.next_of(group.free, -1)
    return None


def _is_eligible(state: MachineState, task: LiveTask) -> bool:
    queue_type, flow = task.policy.queue_type, state.flow
    is_closed = (QUEUE, queue_type.queue) in flow.closed or (TYPE, queue_type.task_type) in flow.closed
    return not is_closed and all(key.admits(task.task_id) for key in flow.keys_of(task))


def refund_rates(state: MachineState, unstarted: Iterable[tuple[LiveTask, Lease]]) -> None:
    """Return to their rates the tokens that these leases took, since their tasks never ran."""
    flow = state.flow
    charges: dict[Key, tuple[int, int]] = {}
    for task, lease in unstarted:
        costs = iter(() if task.extras is None else task.extras.costs)
        for key in flow.keys_of(task):
            total, first_ms = charges.get(key, (0, lease.started_ms))
            charges[key] = total + next(costs, UNIT_COST), min(first_ms, lease.started_ms)
    for key, (total, first_ms) in charges.items():
        if key.size.rate_count:
            key.refund(total, first_ms, state.clock_ms)
            flow.changed[key.id] = None
            flow.reindex(key)
