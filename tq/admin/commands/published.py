"""The published values that `status` prints."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tq.admin.output.model import Grid
from tq.admin.output.printer import Result
from tq.admin.session import call
from tq.errors import TaskNotFound, Unsupported
from tq.json_views.published import LISTED_VALUE, shown_values
from tq.messages import PublishedValues, ReadPublished

if TYPE_CHECKING:
    from tq.client.sync.client import Client


def with_published(task: Result, client: Client, task_id: bytes) -> Result:
    """Add the task's published values below its summary, if it has any."""
    try:
        values = shown_values(call(client, ReadPublished(task_id), PublishedValues))
    except Unsupported, TaskNotFound:  # StackDuck's stores, or the task has just been deleted
        return task
    if not values:
        return task
    summary, *rest = task.view
    grid = Grid(["PUBLISHED", "VALUE"], [[each.name, each.excerpt] for each in values], unwrapped=0)
    document = {**task.document, "published": [LISTED_VALUE.encode(each) for each in values]}
    return Result(document, [summary, grid, *rest])
