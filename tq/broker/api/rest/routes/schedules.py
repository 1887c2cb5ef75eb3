"""Schedule endpoints and their models."""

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
from tq.messages import (
    DeleteSchedule,
    ListSchedules,
    PauseSchedule,
    ScheduleSpec,
    SetSchedule,
    TriggerSchedule,
)
from tq.model.limits import PAGE_SCHEDULES_MAX
from tq.model.task import NAME_CHARS_MAX, TaskSpec
from tq.protocol.validate import check_request
from tq.schedules.templates import Nodes

SchedulePath: TypeAlias = Annotated[Name, Path(description="The schedule's name.")]
Overlap: TypeAlias = Literal["allow", "skip"]
Missed: TypeAlias = Literal["once", "skip", "all"]
_ACTIONS = ("pause", "resume", "trigger")


class _Timing(StrictBody):
    cron: Annotated[
        str, Field(max_length=NAME_CHARS_MAX, description="Five fields, such as `0 3 * * *`."), OR_NULL
    ] = ""
    tz: Annotated[Name, OR_NULL, Field(description="The IANA time zone of `cron`.")] = "UTC"
    every_seconds: Annotated[Delay, OR_NULL, Field(description="An interval of at least 1 second.")] = 0
    overlap: Annotated[Overlap, OR_NULL, Field(description="Whether to run beside an earlier run.")] = "allow"
    missed: Annotated[Missed, OR_NULL, Field(description="The runs kept while no worker takes them.")] = (
        "once"
    )
    expires_seconds: Annotated[Delay, OR_NULL, Field(description="Expiry, from each due time.")] = 0


class NewSchedule(_Timing):
    """Set either `cron` or `every_seconds`. The task has no start time, expiry or dependencies."""

    task: NewTask


class NewWorkflowSchedule(_Timing):
    """Set either `cron` or `every_seconds`. No task has a start time, an expiry or dependencies."""

    # Its nodes are counted before they are validated.
    workflow: Annotated[NewWorkflow, SkipValidation]


class TriggerBody(StrictBody):
    task_id: Annotated[NewId, Field(description="A UUID for the run makes the call idempotent.")] = NO_ID


class SchedulesQuery(NoQuery):
    start: Annotated[NameOrEmpty, Field(description="The first name to list.")] = ""
    limit: Annotated[int, Field(ge=1, le=PAGE_SCHEDULES_MAX), DIGITS] = PAGE_SCHEDULES_MAX


def add_schedule_routes(api: Router, new_id: Callable[[], bytes]) -> None:
    for action in _ACTIONS:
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
        """Create or replace a schedule that runs one task."""
        (task,) = task_specs([body.task], new_id, place="task.")
        return _set_request(name, body, task)

    @api.translate("PUT /workflow-schedules/{name:path}", SCHEDULE)
    def set_workflow_schedule(name: SchedulePath, body: NewWorkflowSchedule) -> SetSchedule:
        """Create or replace a schedule that runs a chain or group. Manage it under `/schedules`."""
        if name.endswith(tuple(f"/{action}" for action in _ACTIONS)):
            raise BadRequest("name: cannot end in /pause, /resume or /trigger, which are routes")
        return _set_request(name, body, *scheduled_template(read_scheduled_workflow(body.workflow, new_id)))

    @api.translate("DELETE /schedules/{name:path}", SCHEDULE_DELETED, source=request_and_reply)
    def delete_schedule(name: SchedulePath) -> DeleteSchedule:
        """Delete a schedule, unless a connected worker declares it. Its runs stay."""
        return check_request(DeleteSchedule(name))


def _set_request(name: str, body: _Timing, task: TaskSpec, workflow: Nodes = ()) -> SetSchedule:
    policies = body.overlap, body.missed, body.expires_seconds
    spec = ScheduleSpec(name, task, body.cron, body.tz, body.every_seconds, *policies, workflow)
    return check_request(SetSchedule(spec))
