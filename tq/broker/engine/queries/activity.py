"""Says in one word what a task is doing, for `TaskView.activity`. The result is empty if its status does."""

from collections.abc import Mapping

from tq.broker.machine import parking
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.broker.machine.sessions import Session
from tq.broker.machine.workflows.rows import Composite, StepRecord, WorkflowRows
from tq.broker.machine.workflows.waits import is_suspended
from tq.messages.workflows import SLEEP
from tq.model.task import CANCELLED, Activity


def live_activity(stored: WorkflowRows, task: LiveTask, *, is_warm: bool) -> str:
    """is_warm: the leader holds the task's wait, so that it keeps its lease."""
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


def ended_activity(sessions: Mapping[bytes, Session], task_id: bytes, record: EndedRecord) -> str:
    """The disk thread may call this, since it copies the sessions in one step."""
    if record.state != CANCELLED or not record.token:
        return ""
    lease = task_id, record.token
    still_runs = any(lease in each.revoked or lease in each.abandoned for each in list(sessions.values()))
    return Activity.STOPPING.value if still_runs else ""


def _is_plain_sleep(step: StepRecord) -> bool:
    """A sleep with an error is part of a wait for a signal."""
    return step.kind == SLEEP and not step.error
