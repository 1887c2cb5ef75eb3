"""Recognizes the settle of a task that continues as new, which must not linger: its next round waits."""

from collections.abc import Iterable

from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import Durable
from tq.messages import SettleItem
from tq.model.task import Cause


def any_continues(state: MachineState, items: Iterable[SettleItem]) -> bool:
    for item in items:
        task = state.live_tasks.get(item.task_id) if item.cause == Cause.SNOOZED else None
        if task is not None and task.extras is not None and task.extras.is_owner:
            owner = state.workflows.stored.owner(task.seq)
            if isinstance(owner, Durable) and owner.continuation is not None:
                return True
    return False
