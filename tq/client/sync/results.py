"""The blocking reader of large results and failed members.

Generated from `tq/client/aio/results.py` by `scripts/unasync.py`. Do not edit.
"""

from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO
from typing import Protocol, cast

from tq.client.info import TaskInfo
from tq.errors import TaskNotFound
from tq.messages import GetWorkflow, LoadResults, ReadResults, Reply, Request, ResultPage, WorkflowTree
from tq.messages.workflows import TASK
from tq.model import ids
from tq.model.limits import PAGE_NODES_MAX
from tq.model.task import COMPLETED
from tq.workflows.results import Reference, reference_in


class Reader(Protocol):
    """The methods of a client that this module uses."""

    def call(self, request: Request, /) -> Reply: ...

    def get_task(self, task_id: str, /) -> TaskInfo: ...


def result_pages(
    client: Reader, reference: Reference, lease: tuple[bytes, int] | None = None
) -> Iterator[bytes]:
    """Yield the bytes that a reference stands for. With a lease, a worker needs no permission to read."""
    cursor = ""
    while True:
        fields = reference.task_id, cursor, reference.is_input
        read = LoadResults(lease[0], lease[1], *fields) if lease else ReadResults(*fields)
        data, cursor = cast("ResultPage", client.call(read))
        yield data
        if not cursor:
            return


def whole_result(client: Reader, task: TaskInfo) -> bytes:
    """Return the result of a task that has ended. Raises TaskFailed, or TaskNotFound if it is deleted."""
    result = task.result_or_raise()
    if (reference := reference_in(result)) is None:
        return result
    whole = BytesIO()
    for page in result_pages(client, reference):
        whole.write(page)
    return whole.getvalue()


def failed_tasks(client: Reader, task_id: str) -> list[TaskInfo]:
    """Return the tasks that `NodeView.failed` counts, in member order. A task follows those of its calls."""
    tasks = []
    for failed_id in _failed_ids(client, ids.from_text(task_id)):
        with suppress(TaskNotFound):
            tasks.append(client.get_task(ids.to_text(failed_id)))
    return [task for task in tasks if task.state > COMPLETED]  # the others have been retried meanwhile


def _failed_ids(client: Reader, root_id: bytes) -> dict[bytes, None]:
    first = GetWorkflow(root_id, 0, PAGE_NODES_MAX, PAGE_NODES_MAX, counts_calls=True, failed_only=True)
    found: dict[bytes, None] = {}
    stack: list[GetWorkflow | bytes] = [first]
    while stack:
        if isinstance(read := stack.pop(), bytes):
            found[read] = None
            continue
        try:
            parent, *below = cast("WorkflowTree", client.call(read)).nodes
        except TaskNotFound:
            if read.task_id == root_id:
                raise
            continue  # its caller has discarded it
        members = [node for node in below if node.depth == 1]
        if members and read.offset + len(members) < parent.failed_members:
            stack.append(read._replace(offset=read.offset + len(members)))
        elif parent.role == TASK and parent.state > COMPLETED:
            stack.append(parent.task_id)
        for node in reversed(members):
            stack.append(first._replace(task_id=node.task_id) if node.failed_members else node.task_id)
    return found
