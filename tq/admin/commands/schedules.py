"""Commands that list and change schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from tq.admin import values
from tq.admin.commands import Command
from tq.admin.json_lookalikes import check_payload
from tq.admin.names import check_names
from tq.admin.output import humanize, tables
from tq.admin.output.model import Cell, Grid, KeyValues, Styled, TypeName, View
from tq.admin.output.printer import Result, run_query, show
from tq.admin.session import call, connected_for_write, failure, options_of, print_message
from tq.json_views import iso_timestamp
from tq.json_views.schedules import SCHEDULE, SCHEDULE_PAGE
from tq.messages import ListSchedules, PauseSchedule, SchedulePage, ScheduleSpec, ScheduleView, SetSchedule
from tq.model import ids
from tq.model.task import DEFAULT_QUEUE, STATUS_OF_STATE, TaskSpec
from tq.protocol.validate import check_request

if TYPE_CHECKING:
    from tq.client.sync.client import Client

Name = Annotated[str, typer.Argument(metavar="NAME", help="The schedule's name.")]


def list_schedules(context: typer.Context) -> None:
    """List schedules with their next and latest runs."""
    run_query(options_of(context), _all)


def set_schedule(
    context: typer.Context,
    name: Name,
    task_type: Annotated[str, typer.Option("--type", "--task-type", metavar="TYPE", help="Task type.")],
    cron: Annotated[str, typer.Option(metavar="EXPRESSION", help="Five fields, such as '0 3 * * *'.")] = "",
    tz: Annotated[str, typer.Option(metavar="ZONE", help="The IANA time zone of --cron.")] = "UTC",
    every: Annotated[str, typer.Option(metavar="DURATION", help="An interval, instead of --cron.")] = "",
    payload: Annotated[
        str, typer.Option(metavar="TEXT", help="For an @app.task, its arguments as JSON.")
    ] = "",
    queue: Annotated[str, typer.Option(metavar="QUEUE", help="Target queue.")] = DEFAULT_QUEUE,
    overlap: Annotated[
        str,
        typer.Option(metavar="allow|skip", help="Whether to start a run while an earlier run is unfinished."),
    ] = "allow",
    missed: Annotated[
        str,
        typer.Option(
            metavar="once|skip|all",
            help="Which overdue runs to keep while the workers or the broker are down.",
        ),
    ] = "once",
) -> None:
    """Create or replace a schedule."""
    from tq.schedules.rules import check_schedule  # deferred: loads time zone support
    from tq.schedules.timing import Cron

    task = TaskSpec(ids.new_id(), task_type, values.payload(text=payload, file=None, source=None), queue)
    check_payload(task.payload)
    spec = ScheduleSpec(name, task, cron, tz, values.duration_ms(every) if every else 0, overlap, missed)
    with values.usage_errors():
        request = check_request(SetSchedule(check_schedule(spec)))
    for warning in Cron(cron, tz).warnings() if cron else ():
        print_message(f"tq-admin: warning: {warning}")
    _change(context, request)


def pause(context: typer.Context, name: Name) -> None:
    """Stop submitting a schedule's runs."""
    _change(context, PauseSchedule(name, paused=True))


def resume(context: typer.Context, name: Name) -> None:
    """Continue with a schedule's next due time."""
    _change(context, PauseSchedule(name, paused=False))


def trigger(context: typer.Context, name: Name) -> None:
    """Submit one run now, even if the schedule is paused."""
    options = options_of(context)
    with connected_for_write(options) as client:
        task_id = client.schedules.trigger(name)
    show(Result({"name": name, "task_id": task_id}, [KeyValues([("task", task_id)])]), options)


def delete(context: typer.Context, name: Name) -> None:
    """Delete a schedule. Its runs stay."""
    options = options_of(context)
    with connected_for_write(options) as client:
        if not client.schedules.delete(name):
            raise failure(f"no schedule is named {name!r}")
    facts = KeyValues([("schedule", humanize.escape_line(name)), ("status", "deleted")])
    show(Result({"name": name, "existed": True}, [facts]), options)


def _change(context: typer.Context, request: SetSchedule | PauseSchedule) -> None:
    options = options_of(context)
    with connected_for_write(options) as client:
        if isinstance(request, SetSchedule):
            check_names(client, request.schedule.task.queue, request.schedule.task.task_type)
        view = call(client, request, ScheduleView)
    show(Result(SCHEDULE.encode(view), _table([view])), options)


def _all(client: Client) -> Result:
    page = call(client, ListSchedules(), SchedulePage)
    views = list(page.schedules)
    while page.next_start:
        page = call(client, ListSchedules(page.next_start), SchedulePage)
        views += page.schedules
    return Result(SCHEDULE_PAGE.encode(SchedulePage(tuple(views), len(views))), _table(views))


def _table(views: list[ScheduleView]) -> View:
    if not views:
        return [Styled("No schedules.")]
    return [Grid(["NAME", "WHEN", "TYPE", "QUEUE", "NEXT RUN", "LAST RUN", "STATUS"], list(map(_row, views)))]


def _row(view: ScheduleView) -> list[Cell]:
    when = f"{view.cron} ({view.tz})" if view.cron else f"every {humanize.duration(view.every_ms)}"
    last = view.runs[0] if view.runs else None
    target = (view.workflow, "") if view.workflow else (TypeName(view.task_type), view.queue)
    return [
        view.name,
        when,
        *target,
        "paused" if view.paused else iso_timestamp(view.next_run_ms) or "",
        iso_timestamp(last.due_ms if last else 0) or "",
        tables.status(STATUS_OF_STATE[last.state]) if last and last.state else "",
    ]


COMMANDS = (
    Command("list", list_schedules),
    Command(
        "set",
        set_schedule,
        (
            "report-42 --type send_report --payload '[42]' --cron '0 9 * * MON' --tz Asia/Tokyo",
            "feeds --type poll_feeds --every 30s --overlap skip",
        ),
    ),
    Command("pause", pause, ("report-42",)),
    Command("resume", resume, ("report-42",)),
    Command("trigger", trigger, ("report-42",)),
    Command("delete", delete, ("report-42",)),
)
