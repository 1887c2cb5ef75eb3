"""Schedules as clients describe and report them."""

from datetime import datetime, tzinfo
from typing import Literal, NamedTuple, TypedDict, Unpack

from tq.client.task import Task
from tq.errors import BadRequest
from tq.messages.schedules import TEMPLATE_ID, ScheduleSpec, ScheduleView
from tq.model import ids
from tq.model.parsing import Duration, duration_ms, from_epoch_ms
from tq.model.task import STATUS_OF_STATE
from tq.workflows.tree import Call, Composite, Node

Overlap = Literal["allow", "skip"]
Missed = Literal["once", "skip", "all"]


class ScheduleOptions(TypedDict, total=False):
    """When a schedule runs. Give either `cron` or `every`.

    cron, tz: a crontab(5) expression and its IANA time zone (default UTC).
    every: an interval of at least one second, counted from the schedule's creation.
    overlap: `skip` leaves out a due time while an earlier run is unfinished.
    missed: how many overdue runs to keep while the workers or the broker are down: one (`once`), none
    (`skip`) or up to 1,000 (`all`).
    expires: a run expires if it has not started this long after its due time.
    """

    cron: str | None
    tz: str | tzinfo
    every: Duration | None
    overlap: Overlap
    missed: Missed
    expires: Duration | None


class RunInfo(NamedTuple):
    """One run of a schedule. `status` is the task's, or None if it has been deleted."""

    task_id: str
    due_at: datetime | None
    status: str | None


class ScheduleInfo(NamedTuple):
    """Describes a schedule. `next_run_at` is None while it is paused. `runs` has the last five, newest first.

    workflow: an outline of its chain or group, such as `group(fetch * 3) | merge`; None for a single task.
    """

    name: str
    task_type: str
    queue: str
    cron: str | None
    tz: str
    every_seconds: float | None
    overlap: str
    missed: str
    paused: bool
    declared: bool
    next_run_at: datetime | None
    last_run_at: datetime | None
    runs: tuple[RunInfo, ...]
    workflow: str | None = None


def schedule_info(view: ScheduleView) -> ScheduleInfo:
    runs = tuple(
        RunInfo(ids.to_text(run.task_id), from_epoch_ms(run.due_ms), STATUS_OF_STATE.get(run.state))
        for run in view.runs
    )
    return ScheduleInfo(
        name=view.name,
        task_type=view.task_type,
        queue=view.queue,
        cron=view.cron or None,
        tz=view.tz,
        every_seconds=view.every_ms / 1000 or None,
        overlap=view.overlap,
        missed=view.missed,
        paused=view.paused,
        declared=view.declared,
        next_run_at=from_epoch_ms(view.next_run_ms),
        last_run_at=runs[0].due_at if runs else None,
        runs=runs,
        workflow=view.workflow or None,
    )


def schedule_spec(name: str, task: Task | Node, **options: Unpack[ScheduleOptions]) -> ScheduleSpec:
    """Validate a schedule. Raises BadRequest or PayloadTooLarge."""
    from tq.schedules.rules import check_schedule  # deferred: loads time zone support
    from tq.schedules.templates import template_of
    from tq.schedules.timing import Interval

    if unknown := sorted(options.keys() - ScheduleOptions.__annotations__.keys()):
        valid = ", ".join(ScheduleOptions.__annotations__)
        raise BadRequest(f"{', '.join(unknown)}: no such option; valid options: {valid}")
    if not isinstance(task, Task | Call | Composite):
        raise BadRequest(
            f"a schedule needs a Task, such as Task('clean_up'), or a workflow's to_node(),"
            f" not a {type(task).__name__}"
        )
    template, nodes = template_of(Call(task.spec_with(TEMPLATE_ID)) if isinstance(task, Task) else task)
    every, expires = options.get("every"), options.get("expires")
    return check_schedule(
        ScheduleSpec(
            name,
            template,
            cron=str(options.get("cron") or ""),
            tz=str(options.get("tz", "UTC")),
            every_ms=0 if every is None else Interval.parse(every).every_ms,
            overlap=options.get("overlap", "allow"),
            missed=options.get("missed", "once"),
            expires_ms=0 if expires is None else duration_ms(expires, "expires"),
            workflow=nodes,
        )
    )
