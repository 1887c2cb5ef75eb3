"""Path and query parameters. Unknown ones are rejected."""

import re
from collections import Counter
from typing import Annotated, Literal, TypeAlias
from urllib.parse import parse_qsl

from fastapi import Path, Query
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, WithJsonSchema
from starlette.requests import HTTPConnection

from tq.broker.api.rest.models.filters import Filters
from tq.broker.api.rest.models.types import Name, NameOrEmpty
from tq.errors import BadRequest
from tq.messages import LEADER, LINEARIZABLE, LOCAL
from tq.model import ids
from tq.model.limits import (
    FAILURES_MAX,
    HISTORY_MINUTES_MAX,
    PAGE_OFFSET_MAX,
    PAGE_TASKS_MAX,
    RELEASE_CHARS_MAX,
)
from tq.model.parsing import parse_bool

WAIT_S_MAX = 60
"""The longest wait of a request, kept short so that proxies do not time out first."""
UUID_CHARS_MAX = 36
_SECONDS = re.compile(r"[0-9]{1,9}(\.[0-9]{1,24})?([eE]-[0-9]{1,3})?", re.ASCII)


def _flag(value: object) -> object:
    try:
        return parse_bool(str(value), "flag")
    except BadRequest:
        raise ValueError("should be true or false") from None


def _strict_number(value: object) -> object:
    """Accept digits only. Pydantic would also accept ` 5 `, `5.0` and `1_000`."""
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) < 20:
        return int(value)
    if isinstance(value, int):
        return value
    raise ValueError("should be a non-negative integer")


def _strict_seconds(value: object) -> object:
    """Accept a float as programs print it. Pydantic would also accept `1e3`, `inf` and ` 5 `."""
    if isinstance(value, str) and _SECONDS.fullmatch(value):
        return float(value)
    if isinstance(value, int | float):
        return value
    raise ValueError("should be a number of seconds, in digits")


Flag: TypeAlias = Annotated[bool, BeforeValidator(_flag), WithJsonSchema({"type": "boolean"})]
DIGITS = BeforeValidator(_strict_number)
"""Requires a parameter to consist of digits.

Place it after the bounds, or pydantic omits them from OpenAPI.
"""
TaskIdPath: TypeAlias = Annotated[
    str, Path(description="A UUID."), WithJsonSchema({"type": "string", "format": "uuid"})
]
WorkerPath: TypeAlias = Annotated[Name, Path(description="A worker id or session id.")]
QueuePath: TypeAlias = Annotated[Name, Path(description="The queue's name.")]


class NoQuery(BaseModel):
    """Rejects unknown parameters."""

    model_config = ConfigDict(extra="forbid")


NoParameters: TypeAlias = Annotated[NoQuery, Query()]


class CancelQuery(NoQuery):
    force: Annotated[Flag, Field(description="Cancel the task even if it is running.")] = False
    compensate: Annotated[Flag, Field(description="False: run none of its compensations.")] = True


CONSISTENCIES = {"local": LOCAL, "leader": LEADER, "linearizable": LINEARIZABLE}


class ReadQuery(NoQuery):
    consistency: Annotated[
        Literal["local", "leader", "linearizable"],
        Field(
            description="Read consistency: this node's possibly stale state, the leader's, "
            "or the leader's after a quorum confirms its leadership."
        ),
    ] = "leader"

    @property
    def level(self) -> int:
        return CONSISTENCIES[self.consistency]


class TaskQuery(ReadQuery):
    wait: Annotated[
        float,
        Field(ge=0, le=WAIT_S_MAX, description="Seconds to wait for the task to end."),
        BeforeValidator(_strict_seconds),
    ] = 0
    with_payload: Annotated[Flag, Field(description="Include the payload.")] = False
    with_result: Annotated[Flag, Field(description="Include the result. result_bytes is always set.")] = True


class PublishedQuery(ReadQuery):
    wait: Annotated[
        float,
        Field(ge=0, le=WAIT_S_MAX, description="Seconds to wait for a first value, or for the task to end."),
        BeforeValidator(_strict_seconds),
    ] = 0


class FilterQuery(Filters, NoQuery):
    parked: Annotated[Flag, Field(description="Only parked tasks.")] = False
    top_level: Annotated[Flag, Field(description="Leave out members and children.")] = False
    uncompensated: Annotated[Flag, Field(description="Only tasks with work that may not be compensated.")] = (
        False
    )


class TaskListQuery(FilterQuery, ReadQuery):
    awaited_signal: Annotated[NameOrEmpty, Field(description="Only tasks that wait for this signal.")] = ""
    limit: Annotated[int, Field(ge=1, le=PAGE_TASKS_MAX), DIGITS] = 100
    offset: Annotated[
        int,
        Field(ge=0, le=PAGE_OFFSET_MAX, description="How many to skip; a cursor is cheaper."),
        DIGITS,
    ] = 0
    cursor: Annotated[
        str | None,
        Field(
            pattern=r"^[1-9][0-9]{0,17}$",
            description="The previous page's next_cursor.",
        ),
    ] = None

    worker_id: Annotated[NameOrEmpty, Field(description="Only tasks running on this worker.")] = ""
    order: Annotated[
        Literal["newest", "oldest"], Field(description="Submission order. Ignored with fingerprint.")
    ] = "newest"
    with_result: Annotated[Flag, Field(description="Show results.")] = True
    with_arguments: Annotated[Flag, Field(description="Add a one-line summary of each payload.")] = False


Minutes: TypeAlias = Annotated[
    int, Field(ge=1, le=HISTORY_MINUTES_MAX, description="How far back to look."), DIGITS
]


class SeriesQuery(NoQuery):
    minutes: Minutes = 60
    task_type: Annotated[NameOrEmpty, Field(description="Count only this task type.")] = ""


class ReleasesQuery(NoQuery):
    minutes: Minutes = HISTORY_MINUTES_MAX


class FailuresQuery(NoQuery):
    limit: Annotated[int, Field(ge=1, le=FAILURES_MAX), DIGITS] = 50
    release: Annotated[
        NameOrEmpty, Field(max_length=RELEASE_CHARS_MAX, description="Only those of this release.")
    ] = ""


class QueuesQuery(NoQuery):
    after: Annotated[NameOrEmpty, Field(description="The last queue name of the previous page.")] = ""


class DeadLettersQuery(NoQuery):
    task_type: Annotated[NameOrEmpty, Field(description="Filter by task type.")] = ""
    queue: Annotated[NameOrEmpty, Field(description="Filter by queue.")] = ""


def parse_query[Q: NoQuery](request: HTTPConnection, model: type[Q]) -> Q | None:
    """Parse the query as FastAPI would. Return None if it is invalid or repeats a parameter."""
    found = parse_qsl(request.scope["query_string"].decode("latin-1"), keep_blank_values=True)
    named = dict(found)
    if len(named) < len(found):
        return None
    try:
        return model.model_validate(named)
    except ValidationError:
        return None


def reject_repeated_parameters(query: bytes) -> None:
    """Raise BadRequest naming each repeated parameter."""
    if b"&" not in query:
        return
    names = Counter(name for name, _ in parse_qsl(query.decode("latin-1"), keep_blank_values=True))
    twice = [f"{name[:100]}: is given more than once" for name, count in names.items() if count > 1]
    if twice:
        raise BadRequest("; ".join(twice))


def parse_task_id(text: str) -> bytes:
    """Parse a task id. Raises BadRequest."""
    if len(text) > UUID_CHARS_MAX:
        raise BadRequest("task_id: is longer than a UUID")
    try:
        return ids.from_text(text)
    except BadRequest:
        raise BadRequest("task_id: should be a UUID") from None
