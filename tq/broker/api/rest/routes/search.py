"""Endpoints for searching tasks and comparing task types."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from pydantic import Field

from tq.broker.api.rest.models.parameters import DIGITS, Minutes, NoQuery
from tq.broker.api.rest.models.requests import Status
from tq.broker.api.rest.models.types import Cursor, NameOrEmpty, Timestamp
from tq.broker.api.rest.router import Router
from tq.json_views.stats import TIMINGS
from tq.json_views.tasks import SEARCH_PAGE
from tq.messages import GetTimings, SearchTasks
from tq.messages.search import SEARCH_CHARS_MAX, SEARCH_TASKS_MAX
from tq.protocol.validate import check_request
from tq.task import STATE_OF_STATUS

SearchText: TypeAlias = Annotated[NameOrEmpty, Field(max_length=SEARCH_CHARS_MAX)]


class SearchQuery(NoQuery):
    text: Annotated[SearchText, Field(description="Part of the type, arguments, metadata or errors.")] = ""
    task_type: Annotated[SearchText, Field(description="Part of the task type.")] = ""
    argument: Annotated[SearchText, Field(description="Part of the arguments.")] = ""
    metadata: Annotated[SearchText, Field(description="An exact `key` or `key=value`.")] = ""
    published: Annotated[SearchText, Field(description="A published `name` or `name=value`.")] = ""
    status: Annotated[Status | None, Field(description="Only tasks of this status.")] = None
    queue: Annotated[NameOrEmpty, Field(description="Filter by queue.")] = ""
    since: Annotated[Timestamp | None, Field(description="Created at or after this time.")] = None
    until: Annotated[Timestamp | None, Field(description="Created before this time.")] = None
    limit: Annotated[int, Field(ge=1, le=SEARCH_TASKS_MAX), DIGITS] = 50
    cursor: Annotated[Cursor | None, Field(description="The previous page's next_cursor.")] = None


class TimingsQuery(NoQuery):
    minutes: Minutes = 60


def add_search_routes(api: Router) -> None:

    @api.translate("GET /search", SEARCH_PAGE, "One step of the scan")
    def search_tasks(query: SearchQuery) -> SearchTasks:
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
            query.published,
        )
        return check_request(message)

    @api.translate("GET /timings", TIMINGS, "Timings by task type")
    def get_timings(query: TimingsQuery) -> GetTimings:
        """Get the run times and error rate of each task type."""
        return GetTimings(query.minutes)
