"""Endpoints for searching tasks and comparing task types."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from fastapi import APIRouter, Query
from pydantic import BaseModel, Field
from starlette.requests import Request
from starlette.responses import Response

from tq import json_views
from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import DIGITS, NoQuery
from tq.broker.api.rest.models.requests import Status
from tq.broker.api.rest.models.responses import TaskShown
from tq.broker.api.rest.models.types import Cursor, NameOrEmpty, Timestamp
from tq.broker.api.rest.openapi import route_spec
from tq.messages import GetTimings, SearchPage, SearchTasks, Timings
from tq.messages.search import SEARCH_CHARS_MAX, SEARCH_TASKS_MAX, TIMING_MINUTES_MAX
from tq.protocol.validate import check_request
from tq.task import STATE_OF_STATUS

SearchText: TypeAlias = Annotated[NameOrEmpty, Field(max_length=SEARCH_CHARS_MAX)]


class SearchQuery(NoQuery):
    text: Annotated[SearchText, Field(description="Part of the type, arguments or metadata.")] = ""
    task_type: Annotated[SearchText, Field(description="Part of the task type.")] = ""
    argument: Annotated[SearchText, Field(description="Part of the arguments.")] = ""
    metadata: Annotated[SearchText, Field(description="An exact `key` or `key=value`.")] = ""
    status: Annotated[Status | None, Field(description="Only tasks of this status.")] = None
    queue: Annotated[NameOrEmpty, Field(description="Filter by queue.")] = ""
    since: Annotated[Timestamp | None, Field(description="Created at or after this time.")] = None
    until: Annotated[Timestamp | None, Field(description="Created before this time.")] = None
    limit: Annotated[int, Field(ge=1, le=SEARCH_TASKS_MAX), DIGITS] = 50
    cursor: Annotated[Cursor | None, Field(description="The previous page's next_cursor.")] = None


class TimingsQuery(NoQuery):
    minutes: Annotated[int, Field(ge=1, le=TIMING_MINUTES_MAX), DIGITS] = TIMING_MINUTES_MAX


class SearchResults(BaseModel):
    """The matches among `scanned` tasks. `next_cursor` is null once the scan is complete."""

    tasks: list[TaskShown]
    scanned: int
    next_cursor: str | None


class TypeTimingsShown(BaseModel):
    """`failed` counts attempts, and `error_rate` is their fraction. Percentiles are estimates."""

    task_type: str
    completed: int
    failed: int
    dead_lettered: int
    total_ms: int
    mean_ms: int | None
    p50_ms: int | None
    p99_ms: int | None
    error_rate: float | None


class TimingsShown(BaseModel):
    """Task types by total run time, largest first."""

    task_types: list[TypeTimingsShown]
    window_seconds: float


def add_search_routes(router: APIRouter, dispatcher: RestDispatcher) -> None:

    @router.get("/search", **route_spec(SearchTasks, response=SearchResults, text="One step of the scan"))
    async def search_tasks(request: Request, query: Annotated[SearchQuery, Query()]) -> Response:
        """Search tasks, newest first. Parts are literal and ignore case. An empty page may have a cursor."""
        message = SearchTasks(
            query.text,
            query.task_type,
            query.argument,
            query.metadata,
            STATE_OF_STATUS[query.status] if query.status else 0,
            query.queue,
            query.since or 0,
            query.until or 0,
            query.limit,
            int(query.cursor or 0),
        )
        found = await dispatcher.call(request, check_request(message), SearchPage)
        return json_response(json_views.of_search(found))

    @router.get("/timings", **route_spec(GetTimings, response=TimingsShown, text="Timings by task type"))
    async def get_timings(request: Request, query: Annotated[TimingsQuery, Query()]) -> Response:
        """Get the run times and error rate of each task type."""
        found = await dispatcher.call(request, GetTimings(query.minutes), Timings)
        return json_response(json_views.of_timings(found))
