"""Says in one word what a task is doing, for `TaskView.activity`. The result is empty if its status does."""

from collections.abc import Mapping

from tq.broker.machine import parking
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.broker.machine.sessions import Session
from tq.broker.machine.workflows.rows import Composite, Durable, StepRecord, WorkflowRows
from tq.broker.machine.workflows.waits import is_suspended
from tq.messages.workflows import SLEEP
from tq.model.task import CANCELLED, DEAD_LETTER, Activity


def live_activity(stored: WorkflowRows, task: LiveTask, *, is_warm: bool) -> str:
    """Return what an unfinished task is doing.

    is_warm: the task is a warm run, which keeps its lease while it waits.
    """
    if (extras := task.extras) is None:
        return ""
    if parking.is_parked(task) or extras.exhaustion is not None:
        return Activity.PARKED.value
    if not extras.is_owner:
        return ""
    owner = stored.owner(task.seq)
    if isinstance(owner, Composite):
        return Activity.RUNNING.value if extras.member is not None and extras.member.is_started else ""
    if not (is_suspended(task, owner) or (is_warm and owner.waits)):
        return ""
    is_sleeping = all(_is_plain_sleep(stored.step(task.seq, number)) for number in owner.waits)
    return Activity.SLEEPING.value if is_sleeping else Activity.WAITING.value


def ended_activity(
    stored: WorkflowRows, sessions: Mapping[bytes, Session], task_id: bytes, record: EndedRecord
) -> str:
    """Return what a finished task is still doing.

    The disk thread may call this, since it copies the sessions in one step.
    """
    is_cancelled, lease = record.state == CANCELLED, (task_id, record.token)
    holders = list(sessions.values()) if is_cancelled and record.token else []
    if any(lease in each.revoked or lease in each.abandoned for each in holders):
        return Activity.STOPPING.value
    if stored.is_winding_down(record):
        owner = stored.owner(record.seq)
        if isinstance(owner, Durable) and owner.is_compensated:
            return Activity.COMPENSATING.value
        if is_cancelled:
            return Activity.STOPPING.value
    return Activity.HANDLED.value if record.state == DEAD_LETTER and record.is_handled else ""


def _is_plain_sleep(step: StepRecord) -> bool:
    """Whether a step is an ordinary sleep. A sleep with an error is part of a wait for a signal."""
    return step.kind == SLEEP and not step.error
