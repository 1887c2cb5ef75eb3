"""Schedule endpoints and their models."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Literal, TypeAlias

from fastapi import Path
from pydantic import Field, SkipValidation

from tq.broker.api.rest.models.convert import task_specs
from tq.broker.api.rest.models.parameters import DIGITS, NoQuery
from tq.broker.api.rest.models.requests import NewTask, StrictBody
from tq.broker.api.rest.models.responses import SCHEDULE_DELETED
from tq.broker.api.rest.models.types import NO_ID, OR_NULL, Delay, Name, NameOrEmpty, NewId
from tq.broker.api.rest.models.workflows import NewWorkflow, read_scheduled_workflow
from tq.broker.api.rest.router import Router, request_and_reply
from tq.broker.api.workflows import scheduled_template
from tq.errors import BadRequest, QueueFull, ScheduleNotFound
from tq.json_views.schedules import SCHEDULE, SCHEDULE_PAGE
from tq.json_views.tasks import TASK_REF
from tq.limits import PAGE_SCHEDULES_MAX
from tq.messages import (
    DeleteSchedule,
    ListSchedules,
    PauseSchedule,
    ScheduleSpec,
    SetSchedule,
    TriggerSchedule,
)
from tq.protocol.validate import check_request
from tq.workflow import Call, Node

SchedulePath: TypeAlias = Annotated[Name, Path(description="The schedule's name.")]
Overlap: TypeAlias = Literal["allow", "skip"]
Missed: TypeAlias = Literal["once", "skip", "all"]


class NewSchedule(StrictBody):
    """Set `task` or `workflow`, and `cron` or `every_seconds`. No task has a start time or an expiry."""

    task: NewTask | None = None
    # Its nodes are counted before they are validated.
    workflow: Annotated[NewWorkflow | None, SkipValidation] = None
    cron: Annotated[NameOrEmpty, OR_NULL, Field(description="Five fields, such as `0 3 * * *`.")] = ""
    tz: Annotated[Name, OR_NULL, Field(description="The IANA time zone of `cron`.")] = "UTC"
    every_seconds: Annotated[Delay, OR_NULL, Field(description="An interval of at least 1 second.")] = 0
    overlap: Annotated[Overlap, OR_NULL, Field(description="Whether to run beside an earlier run.")] = "allow"
    missed: Annotated[Missed, OR_NULL, Field(description="The runs kept while no worker takes them.")] = (
        "once"
    )
    expires_seconds: Annotated[Delay, OR_NULL, Field(description="Expiry, from each due time.")] = 0


class TriggerBody(StrictBody):
    task_id: Annotated[NewId, Field(description="A UUID for the run makes the call idempotent.")] = NO_ID


class SchedulesQuery(NoQuery):
    start: Annotated[NameOrEmpty, Field(description="The first name to list.")] = ""
    limit: Annotated[int, Field(ge=1, le=PAGE_SCHEDULES_MAX), DIGITS] = PAGE_SCHEDULES_MAX


def add_schedule_routes(api: Router, new_id: Callable[[], bytes]) -> None:
    for action in ("pause", "resume", "trigger"):
        api.reserve(f"/schedules/{{name:path}}/{action}", "PUT", "DELETE")

    @api.translate("GET /schedules", SCHEDULE_PAGE, "The schedules")
    def list_schedules(query: SchedulesQuery) -> ListSchedules:
        """List schedules by name, with their next and latest runs."""
        return ListSchedules(query.start, query.limit)

    @api.translate("POST /schedules/{name:path}/pause", SCHEDULE, errors=[ScheduleNotFound])
    def pause_schedule(name: SchedulePath) -> PauseSchedule:
        """Stop submitting runs."""
        return check_request(PauseSchedule(name, paused=True))

    @api.translate("POST /schedules/{name:path}/resume", SCHEDULE, errors=[ScheduleNotFound])
    def resume_schedule(name: SchedulePath) -> PauseSchedule:
        """Continue with the next due time."""
        return check_request(PauseSchedule(name, paused=False))

    @api.translate(
        "POST /schedules/{name:path}/trigger",
        TASK_REF,
        errors=[ScheduleNotFound, QueueFull],
        body_required=False,
    )
    def trigger_schedule(name: SchedulePath, body: TriggerBody) -> TriggerSchedule:
        """Submit one run now, even if the schedule is paused."""
        return check_request(TriggerSchedule(name, body.task_id or new_id()))

    @api.translate("PUT /schedules/{name:path}", SCHEDULE)
    def set_schedule(name: SchedulePath, body: NewSchedule) -> SetSchedule:
        """Create or replace a schedule."""
        task, nodes = scheduled_template(_target(body, new_id))
        spec = ScheduleSpec(
            name,
            task,
            body.cron,
            body.tz,
            body.every_seconds,
            body.overlap,
            body.missed,
            body.expires_seconds,
            nodes,
        )
        return check_request(SetSchedule(spec))

    @api.translate("DELETE /schedules/{name:path}", SCHEDULE_DELETED, source=request_and_reply)
    def delete_schedule(name: SchedulePath) -> DeleteSchedule:
        """Delete a schedule, unless a connected worker declares it. Its runs stay."""
        return check_request(DeleteSchedule(name))


def _target(body: NewSchedule, new_id: Callable[[], bytes]) -> Node:
    if (body.task is None) == (body.workflow is None):
        raise BadRequest("task: set exactly one of task and workflow")
    if body.task is None:
        return read_scheduled_workflow(body.workflow, new_id)
    return Call(task_specs([body.task], new_id, place="task.")[0])
