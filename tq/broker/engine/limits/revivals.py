"""Counts the waiting tasks that manual retries would add, for the queue limits."""

from collections import Counter
from collections.abc import Iterable, Iterator

from tq.broker.engine.limits.depth_limits import BROKER, DepthLimits
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.rows import Composite, is_being_deleted
from tq.model.limits import WORKFLOW_DEPTH_MAX
from tq.model.task import CANCELLED, DEAD_LETTER


def revivals(state: MachineState, limits: DepthLimits, task_ids: Iterable[bytes]) -> Iterator[Counter[str]]:
    """Yield, for each task, how many more waiting tasks its retry would add to each queue.

    A retry resumes the whole finished workflow around a task. Reading all its members would take too long, so
    they are counted in the queue of one. No count exceeds its limit, since such a retry could never fit.
    """
    seen: set[int] = set()
    for task_id in task_ids:
        record = state.archive.get(task_id)
        if record is None or record.state not in (DEAD_LETTER, CANCELLED):
            yield Counter()
            continue
        workflow = _outermost_ended(state, record)
        seq, count = (record.seq, 1) if workflow is None else (workflow.seq, workflow.total - workflow.done)
        queue = _queue_of(state, record)
        yield Counter({each: min(count, limits.limit(each)) for each in (queue, BROKER) if seq not in seen})
        seen.add(seq)


def _outermost_ended(state: MachineState, record: EndedRecord) -> Composite | None:
    stored = state.workflows.stored
    found = _composite(state, record)
    parent_seq = 0 if record.member is None else record.member.parent_seq
    while parent_seq:
        parent = stored.owner(parent_seq)
        if (
            not isinstance(parent, Composite)
            or is_being_deleted(parent)
            or parent.task_id in state.live_tasks
        ):
            break
        found, parent_seq = parent, parent.parent_seq
    return found


def _queue_of(state: MachineState, record: EndedRecord) -> str:
    """For a chain or group, return the queue of the task that failed, or else of its last one."""
    for _ in range(WORKFLOW_DEPTH_MAX):
        composite = _composite(state, record)
        if composite is None or is_being_deleted(composite) or not composite.members:
            break
        last = state.workflows.stored.child(composite.seq, composite.members - 1)
        record = state.archive.get(composite.failed_id or last.task_id) or record
    return state.queue_types_by_number[record.queue_type].queue


def _composite(state: MachineState, record: EndedRecord) -> Composite | None:
    owner = state.workflows.stored.owner(record.seq) if record.is_owner else None
    return owner if isinstance(owner, Composite) else None
