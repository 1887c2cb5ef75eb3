"""Finds the exception that has failed a task or workflow. A retry or a deletion removes its row."""

from collections.abc import Callable

from tq.broker.machine.records import EndedRecord
from tq.broker.machine.workflows.rows import ANCESTORS_MAX, WorkflowRows, exception_key
from tq.messages.workflows import TASK
from tq.model.task import DEAD_LETTER


def saved_exception(
    rows: WorkflowRows, find_ended: Callable[[bytes], EndedRecord | None], record: EndedRecord | None
) -> bytes:
    """Return the exception of a dead letter, or of the member or awaited task that failed it."""
    depth = 0
    while record is not None and record.state == DEAD_LETTER and depth < ANCESTORS_MAX:
        depth += 1
        if (member := record.member) is None or member.role == TASK:
            return rows.read(exception_key(record.seq)) or b""
        composite = rows.composite(record.seq)
        awaited = () if composite.members else record.dependencies
        record = find_ended(awaited[0] if awaited else composite.failed_id)
    return b""
