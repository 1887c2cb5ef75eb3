"""Decides when a long wait asks why its task has not ended, and warns if no worker can run it. No I/O."""

import logging
from math import ceil, inf

from tq.messages import GetWorkflow, Reply, WorkflowTree
from tq.model import ids
from tq.model.task import PARKED_PREFIX

FIRST_CHECK_S = 3.0
CHECK_INTERVAL_S_MAX = 300.0
"""The longest time between the checks of one wait. The time doubles up to this."""
CHECK_GRID_S = 0.25
"""The interval on whose multiples the checks for stalled tasks fall.

A connection scans all its waits at each distinct deadline.
"""
CHECK_REPLY_S = 1.0
CHECK_GAP_S = 0.05
"""The least time between two checks of a client, however many of its calls wait."""
REPEAT_S = 60.0
"""The least time between two logs of one cause by a client."""
CAUSES_REMEMBERED_MAX = 256

_STALLED = ("no connected worker serves ", "every worker that serves ", "queue ", PARKED_PREFIX)
"""The beginnings of a state reason that mean that no worker will run a task soon.

The task is unserved, its workers drain, or it is paused or parked.
"""

log = logging.getLogger("tq.client")


class StallCheck:
    """Schedules one wait's checks of whether its task is stalled.

    `is_over`: it has warned, or was refused.
    """

    __slots__ = ("_interval_s", "due_s", "is_over")

    def __init__(self, started_s: float) -> None:
        self._interval_s = FIRST_CHECK_S
        self.due_s = _on_grid(started_s + FIRST_CHECK_S)
        self.is_over = False

    def begin(self, now_s: float) -> bool:
        """Return whether to check now. Afterwards `due_s` is in the future."""
        if now_s < self.due_s:
            return False
        self._interval_s = min(2 * self._interval_s, CHECK_INTERVAL_S_MAX)
        self.due_s = inf if self.is_over else _on_grid(now_s + self._interval_s)
        return not self.is_over


class StallReports:
    """Limits how often a client's waits check for stalled tasks, and warn of them.

    A race between threads only repeats a check.
    """

    def __init__(self) -> None:
        self._asked_s = -inf
        self._logged_s: dict[str, float] = {}

    def request(self, task_id: bytes, now_s: float) -> GetWorkflow | None:
        """Return what to ask, or None if this check is skipped."""
        if now_s - self._asked_s < CHECK_GAP_S:
            return None
        self._asked_s = now_s
        return GetWorkflow(task_id)

    def report(self, reply: Reply, now_s: float) -> bool:
        """Warn if the task, or one below it, is stalled. Return whether it is."""
        nodes = reply.nodes if isinstance(reply, WorkflowTree) else ()
        stalled = next((node for node in nodes if node.state_reason.startswith(_STALLED)), None)
        if stalled is None:
            return False
        cause = f"{stalled.task_type} cannot start: {stalled.state_reason}"
        cause = cause if cause.isprintable() else ascii(cause)  # a reason may quote a task's error
        if now_s - self._logged_s.get(cause, -inf) >= REPEAT_S:
            if len(self._logged_s) >= CAUSES_REMEMBERED_MAX:
                self._logged_s.clear()
            self._logged_s[cause] = now_s
            log.warning(
                "still waiting for task %s, because %s",
                ids.to_text(nodes[0].task_id),
                cause,
                extra={"stalled_task_id": ids.to_text(stalled.task_id)},
            )
        return True


def _on_grid(time_s: float) -> float:
    return ceil(time_s / CHECK_GRID_S) * CHECK_GRID_S
