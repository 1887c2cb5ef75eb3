"""Endpoints that list flow-control keys, reopen them and set operator overrides."""

from typing import Annotated

from fastapi import Path
from pydantic import Field

from tq.broker.api.rest.models.flow import OverrideBody, ReopenBody, Scope
from tq.broker.api.rest.models.parameters import NoQuery
from tq.broker.api.rest.models.requests import PauseBody
from tq.broker.api.rest.models.responses import TYPE_PAUSED
from tq.broker.api.rest.models.types import Name, NameOrEmpty
from tq.broker.api.rest.router import Router, request_only
from tq.errors import BadRequest
from tq.json_views.limits import LIMITS, OVERRIDE, REOPENED
from tq.messages import ListLimits, ReopenLimit, SetLimit
from tq.messages.flow import KEYS_SHOWN_MAX, override_of
from tq.model.parsing import parse_rate
from tq.protocol.validate import check_request

ScopePath = Annotated[Scope, Path(description="What the name refers to.")]
TypePath = Annotated[Name, Path(description="The task type.")]
NamePath = Annotated[Name, Path(description="The queue, the task type or the limit's name.")]


class LimitsQuery(NoQuery):
    limit: Annotated[int, Field(ge=0, le=KEYS_SHOWN_MAX, description="The most keys to list.")] = 100
    text: Annotated[NameOrEmpty, Field(description="Part of a key, or of its name.")] = ""


class OverrideQuery(NoQuery):
    key: Annotated[
        Name | None, Field(description="One key of the limit, or one fairness key of the queue.")
    ] = None


def add_limit_routes(api: Router) -> None:

    @api.translate("GET /limits", LIMITS, "Keys and overrides")
    def list_limits(query: LimitsQuery) -> ListLimits:
        """List the closed keys, those with the most waiting tasks, and every override."""
        return ListLimits(query.limit, query.text)

    @api.translate("POST /limits/reopen", REOPENED, "How many keys were closed")
    def reopen_limit(body: ReopenBody) -> ReopenLimit:
        """End a pause and reset a breaker. It is no error if the key is neither paused nor tripped."""
        return check_request(ReopenLimit(body.name, body.key))

    @api.translate("PUT /limits/{scope}/{name:path}", OVERRIDE, "The whole override", source=override_of)
    def set_limit(scope: ScopePath, name: NamePath, query: OverrideQuery, body: OverrideBody) -> SetLimit:
        """Set or change an override."""
        given = body.model_dump(exclude_unset=True)
        if not given:
            raise BadRequest(
                'set concurrency, rate, burst or weight, as in {"concurrency": 5, "rate": "10/s"}'
            )
        count, period_ms = (0, 1_000) if body.rate is None else parse_rate(body.rate)
        values = {field: count if field == "rate" else value or 0 for field, value in given.items()}
        return check_request(SetLimit(scope, name, key=query.key or "").with_values(values, period_ms))

    @api.translate("DELETE /limits/{scope}/{name:path}", OVERRIDE, "Cleared", source=override_of)
    def clear_limit(scope: ScopePath, name: NamePath, query: OverrideQuery) -> SetLimit:
        """Clear an override. A missing one is not an error."""
        return check_request(SetLimit(scope, name, key=query.key or ""))

    @api.translate(
        "POST /task-types/{task_type:path}/pause",
        TYPE_PAUSED,
        "The pause state",
        source=request_only,
        body_required=False,
    )
    def pause_type(task_type: TypePath, body: PauseBody) -> SetLimit:
        """Stop dispatching a task type, in every queue. Running tasks continue."""
        return check_request(SetLimit("type", task_type, paused=True, reason=body.reason))

    @api.translate(
        "POST /task-types/{task_type:path}/resume", TYPE_PAUSED, "The pause state", source=request_only
    )
    def resume_type(task_type: TypePath) -> SetLimit:
        """Resume dispatching a task type."""
        return check_request(SetLimit("type", task_type, paused=False))
