"""Parked tasks, with a count for each cause."""

import re

from tq.admin.output.humanize import age, number
from tq.admin.output.model import Grid, Styled, TypeName, View
from tq.messages import TaskPage
from tq.model import ids
from tq.model.task import PARKED_PREFIX, PARKED_SEPARATOR, PARKED_UNTIL_RETRY, TaskView

_VARYING = re.compile(r"\[encrypted:[^\]]*\]|[0-9a-f]{8}-[0-9a-f-]{27}|\d+")
"""Matches the parts of a reason that differ between tasks with one cause. The dashboard omits the same."""
_ADVICE = "if a deploy is the cause, roll back or fix it; `tq-admin status ID` shows a task's error"


def of_page(page: TaskPage, now_ms: int) -> View:
    if not page.tasks:
        return [Styled("no further parked task" if page.total else "no task is parked", "dim")]
    groups: dict[tuple[str, str, str, bool], list[TaskView]] = {}
    for task in page.tasks:
        error, _, code = _cause(task).rpartition(" (")
        groups.setdefault((task.task_type, _VARYING.sub("", error), code, _needs_retry(task)), []).append(
            task
        )
    causes = sorted(groups.values(), key=len, reverse=True)
    rows = [
        (
            ids.to_text(task.task_id),
            TypeName(task.task_type),
            task.queue,
            age(task.created_ms, now_ms),
            str(position),
            task.arguments or "-",
        )
        for position, tasks in enumerate(causes, 1)
        for task in tasks
    ]
    grid = Grid(
        ("TASK", "TYPE", "QUEUE", ">AGE", ">CAUSE", "ARGUMENTS"),
        rows,
        shortened=("TYPE", "QUEUE", "ARGUMENTS"),
        optional=("QUEUE", ">AGE", "ARGUMENTS"),
    )
    more = f"; next page: --cursor {page.next_cursor}" if page.next_cursor else ""
    return [
        grid,
        *(_describe(position, tasks) for position, tasks in enumerate(causes, 1)),
        Styled(f"{len(page.tasks)} of {number(page.total)} parked tasks{more}; {_ADVICE}", "dim"),
    ]


def _cause(task: TaskView) -> str:
    return task.state_reason.removeprefix(PARKED_PREFIX).rpartition(PARKED_SEPARATOR)[0].strip()


def _needs_retry(task: TaskView) -> bool:
    return task.state_reason.rpartition(PARKED_SEPARATOR)[2].startswith(PARKED_UNTIL_RETRY)


def _describe(position: int, tasks: list[TaskView]) -> Styled:
    count = f"{number(len(tasks))} task{'s' * (len(tasks) != 1)}"
    remedy = "; only `tq-admin retry --parked` resumes these" if _needs_retry(tasks[0]) else ""
    return Styled(f"cause {position}, {count}: {_cause(tasks[0])}{remedy}", "yellow")
