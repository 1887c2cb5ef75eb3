"""Schedule endpoints and their models."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Literal, TypeAlias

from fastapi import APIRouter, Path, Query
from pydantic import BaseModel, Field
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from tq import json_views
from tq.broker.api.rest.bodies import BodyReader
from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.convert import task_specs
from tq.broker.api.rest.models.parameters import DIGITS, NoQuery
from tq.broker.api.rest.models.requests import NewTask, Status, StrictBody
from tq.broker.api.rest.models.responses import Id, TaskStatus, Time
from tq.broker.api.rest.models.types import NO_ID, OR_NULL, Delay, Name, NameOrEmpty, NewId
from tq.broker.api.rest.openapi import route_spec
from tq.errors import QueueFull, ScheduleNotFound
from tq.ids import to_text
from tq.limits import PAGE_SCHEDULES_MAX
from tq.messages import (
    DeleteSchedule,
    ListSchedules,
    PauseSchedule,
    ScheduleDeleted,
    SchedulePage,
    ScheduleSpec,
    ScheduleView,
    SetSchedule,
    TaskRef,
    TriggerSchedule,
)
from tq.protocol.validate import check_request
from tq.task import STATUS_OF_STATE

SchedulePath: TypeAlias = Annotated[Name, Path(description="The schedule's name.")]
NoParameters: TypeAlias = Annotated[NoQuery, Query()]
Overlap: TypeAlias = Literal["allow", "skip"]
Missed: TypeAlias = Literal["once", "skip", "all"]


class NewSchedule(StrictBody):
    """Set either `cron` or `every_seconds`. The task has no start time, expiry or dependencies."""

    task: NewTask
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


class ScheduleRunShown(BaseModel):
    """`status` is null if the task has been deleted."""

    task_id: Id
    due_at: Time
    status: Status | None


class ScheduleShown(BaseModel):
    """`runs` are the latest five, newest first. A `declared` schedule comes from a decorator."""

    name: str
    task_type: str
    queue: str
    cron: str | None
    tz: str
    every_seconds: float | None
    overlap: Overlap
    missed: Missed
    paused: bool
    declared: bool
    next_run_at: Time | None
    last_run_at: Time | None
    runs: list[ScheduleRunShown]


class ScheduleList(BaseModel):
    schedules: list[ScheduleShown]
    total: int
    next_start: str | None


class DeletedSchedule(BaseModel):
    name: str
    existed: bool


async def _refuse() -> None:
    raise HTTPException(405)


def add_schedule_routes(
    router: APIRouter, dispatcher: RestDispatcher, bodies: BodyReader, new_id: Callable[[], bytes]
) -> None:
    pausing: dict[str, Any] = route_spec(PauseSchedule, ScheduleNotFound, response=ScheduleShown)

    # First, so that PUT and DELETE do not take an action's path for a name with a slash.
    for action in ("pause", "resume", "trigger"):
        path = f"/schedules/{{name:path}}/{action}"
        router.add_api_route(path, _refuse, methods=["PUT", "DELETE"], include_in_schema=False)

    async def change(request: Request, message: SetSchedule | PauseSchedule) -> Response:
        view = await dispatcher.call(request, check_request(message), ScheduleView)
        return json_response(json_views.of_schedule(view))

    @router.get("/schedules", **route_spec(ListSchedules, response=ScheduleList, text="The schedules"))
    async def list_schedules(request: Request, query: Annotated[SchedulesQuery, Query()]) -> Response:
        """List schedules by name, with their next and latest runs."""
        page = await dispatcher.call(request, ListSchedules(query.start, query.limit), SchedulePage)
        return json_response(json_views.of_schedules(page))

    @router.post("/schedules/{name:path}/pause", **pausing)
    async def pause_schedule(request: Request, name: SchedulePath, query: NoParameters) -> Response:
        """Stop submitting runs."""
        return await change(request, PauseSchedule(name, paused=True))

    @router.post("/schedules/{name:path}/resume", **pausing)
    async def resume_schedule(request: Request, name: SchedulePath, query: NoParameters) -> Response:
        """Continue with the next due time."""
        return await change(request, PauseSchedule(name, paused=False))

    @router.post(
        "/schedules/{name:path}/trigger",
        **route_spec(
            TriggerSchedule,
            ScheduleNotFound,
            QueueFull,
            response=TaskStatus,
            body=TriggerBody,
            body_required=False,
        ),
    )
    async def trigger_schedule(request: Request, name: SchedulePath, query: NoParameters) -> Response:
        """Submit one run now, even if the schedule is paused."""
        task_id = (await bodies.model(request, TriggerBody)).task_id or new_id()
        run = await dispatcher.call(request, check_request(TriggerSchedule(name, task_id)), TaskRef)
        return json_response({"task_id": to_text(run.task_id), "status": STATUS_OF_STATE[run.state]})

    @router.put("/schedules/{name:path}", **route_spec(SetSchedule, response=ScheduleShown, body=NewSchedule))
    async def set_schedule(request: Request, name: SchedulePath, query: NoParameters) -> Response:
        """Create or replace a schedule."""
        body = await bodies.model(request, NewSchedule)
        (task,) = task_specs([body.task], new_id, place="task.")
        spec = ScheduleSpec(
            name,
            task,
            body.cron,
            body.tz,
            body.every_seconds,
            body.overlap,
            body.missed,
            body.expires_seconds,
        )
        return await change(request, SetSchedule(spec))

    @router.delete("/schedules/{name:path}", **route_spec(DeleteSchedule, response=DeletedSchedule))
    async def delete_schedule(request: Request, name: SchedulePath, query: NoParameters) -> Response:
        """Delete a schedule, unless a connected worker declares it. Its runs stay."""
        reply = await dispatcher.call(request, check_request(DeleteSchedule(name)), ScheduleDeleted)
        return json_response({"name": name, "existed": reply.existed})
