"""Decides whether a worker may delay the results of delivered tasks, so that they share a commit."""

from collections.abc import Sequence

from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.sessions.waiters import Waiters
from tq.clock import Clock

AGE_MS_MIN = 500
"""The least age of a task whose result a worker may delay, which then adds at most 5 %.

The sender of a younger task may be about to wait for it.
"""


def may_hold_back(state: MachineState, waiters: Waiters, clock: Clock, tasks: Sequence[LiveTask]) -> bool:
    """Whether a worker may delay these tasks' results: they come from a backlog, and nothing waits for
    them.
    """
    created_ms_max = clock.now_ms() - AGE_MS_MIN
    flow, dependents, has_waiters = state.flow, state.dependents, waiters.any()
    for task in tasks:
        if task.created_ms > created_ms_max or task.task_id in dependents:
            return False
        if (has_waiters and waiters.is_awaited(task.task_id)) or (flow.caps and flow.keys_of(task)):
            return False
        if (extras := task.extras) is not None and (
            extras.flow is not None
            or extras.unique_key
            or extras.member is not None
            or extras.is_owner
            or extras.is_suspect  # it may kill the worker, and with it the results held back
        ):
            return False
    return True
