"""The runs of a scheduled chain or group. A run has started once any of its tasks has."""

from collections.abc import Callable
from hashlib import blake2b

from tq.broker.machine.commands import AddWorkflowPart
from tq.broker.machine.finalize import expired_reason, finish_task
from tq.broker.machine.handlers.submit import exists
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.timers import EXPIRY
from tq.broker.machine.workflows.members import membership
from tq.broker.machine.workflows.submit import add_nodes
from tq.errors import TqError
from tq.messages import TaskRef
from tq.messages.schedules import TEMPLATE_ID
from tq.messages.workflows import TASK
from tq.model.ids import ID_BYTES
from tq.model.task import EXPIRED, TaskSpec
from tq.schedules.templates import Nodes, copy_nodes


def add_run(
    state: MachineState,
    template: Nodes,
    run_id: bytes,
    expires_at_ms: int,
    change: Callable[[TaskSpec], TaskSpec],
) -> TaskRef | TqError:
    """Submit one run of a scheduled workflow, with ids derived from `run_id` and `change` applied to each
    task.
    """

    def id_for(number: bytes) -> bytes:
        return run_id if number == TEMPLATE_ID else blake2b(run_id + number, digest_size=ID_BYTES).digest()

    is_new = not exists(state, run_id)
    reply = add_nodes(state, AddWorkflowPart(run_id, copy_nodes(template, id_for, change), 0, len(template)))
    if isinstance(reply, TqError) or not (is_new and expires_at_ms):
        return reply
    root = state.live_tasks[run_id]
    if expires_at_ms <= state.clock_ms:
        finish_task(state, root, EXPIRED, reason=expired_reason())
        return TaskRef(run_id, EXPIRED)
    membership(root)[0].expires_at_ms = expires_at_ms
    state.timers.add(expires_at_ms, root.seq, EXPIRY, root)
    return reply


def is_run(state: MachineState, task: LiveTask) -> bool:
    """Whether the task is a fully submitted chain or group. Only a scheduled one has an expiry."""
    member = None if task.extras is None else task.extras.member
    return member is not None and member.role != TASK and not state.workflows.composite(task.seq).missing


def has_started(state: MachineState, task: LiveTask) -> bool:
    """Whether any task of a scheduled workflow has started. Reads at most one row per task."""
    extras, member = membership(task)
    if member.role == TASK:
        return bool(task.attempts or extras.is_owner)  # a task that waits in a step shows no attempt
    owner = state.workflows.composite(task.seq)
    children = (state.workflows.child(owner.seq, position) for position in range(owner.members))
    members = (state.live_tasks.get(child.task_id) for child in children)
    return any(each is None or has_started(state, each) for each in members)


def expire_run(state: MachineState, root: LiveTask) -> int:
    """Expire a scheduled workflow unless it has started. Return how many tasks that may have visited."""
    if has_started(state, root):
        membership(root)[0].expires_at_ms = 0
        state.touched[root.seq] = root
    else:
        finish_task(state, root, EXPIRED, reason=expired_reason())
    return state.workflows.composite(root.seq).staged
