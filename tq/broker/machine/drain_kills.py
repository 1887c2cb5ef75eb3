"""Stopping a worker never fails a task: losing a worker that drains is not a crash of its tasks.

A platform kills a worker whose drain outlasts its grace period. The task is excused DRAIN_KILLS_MAX times.
After that the usual rules apply, so a task that kills every worker during its drain still ends.
"""

from tq.broker.machine.old_data import DRAIN_KILLS_VERSION
from tq.broker.machine.records import Lease, LiveTask, TaskExtras
from tq.broker.machine.state import MachineState
from tq.model.task import DRAIN_KILLS_MAX


def was_draining(state: MachineState, lease: Lease) -> bool:
    """Whether the lease's worker has said that it drains, or an operator has told it to."""
    session = state.sessions[lease.session_id]
    return (session.is_exiting or session.is_draining) and state.version >= DRAIN_KILLS_VERSION


def is_excused(state: MachineState, task: LiveTask, lease: Lease) -> bool:
    """Whether a lost worker was draining, so that its loss does not count as a crash of this task."""
    return was_draining(state, lease) and (task.extras is None or task.extras.drain_kills < DRAIN_KILLS_MAX)


def count_kill(task: LiveTask) -> None:
    if task.extras is None:
        task.extras = TaskExtras()
    task.extras.drain_kills += 1


def describe_kill(lease: Lease) -> str:
    return (
        f"worker {lease.worker_id} was killed while draining; set --graceful-shutdown-timeout below the time"
        " that its platform allows a process to stop"
    )
