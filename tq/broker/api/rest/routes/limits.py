"""Endpoints that list flow-control keys and set operator overrides."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Path, Query
from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from tq import json_views
from tq.broker.api.rest.bodies import BodyReader
from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.flow import LimitList, OverrideBody, OverrideShown, Scope
from tq.broker.api.rest.models.parameters import NoQuery
from tq.broker.api.rest.models.types import Name
from tq.broker.api.rest.openapi import route_spec
from tq.errors import BadRequest
from tq.messages import Done, LimitOverride, Limits, ListLimits, SetLimit
from tq.messages.flow import KEYS_SHOWN_MAX
from tq.parsing import parse_rate
from tq.protocol.validate import check_request

ScopePath = Annotated[Scope, Path(description="What the name refers to.")]
NamePath = Annotated[Name, Path(description="The queue, the task type or the limit's name.")]


class LimitsQuery(NoQuery):
    limit: Annotated[int, Field(ge=0, le=KEYS_SHOWN_MAX, description="The most keys to list.")] = 100


def add_limit_routes(router: APIRouter, dispatcher: RestDispatcher, bodies: BodyReader) -> None:

    async def apply(request: Request, message: SetLimit) -> Response:
        await dispatcher.call(request, check_request(message), Done)
        return json_response(json_views.of_override(LimitOverride(*message)))

    @router.get("/limits", **route_spec(ListLimits, response=LimitList, text="Keys and overrides"))
    async def list_limits(request: Request, query: Annotated[LimitsQuery, Query()]) -> Response:
        """List the keys with the most waiting tasks, and every override."""
        found = await dispatcher.call(request, ListLimits(query.limit), Limits)
        return json_response(json_views.of_limits(found))

    @router.put(
        "/limits/{scope}/{name:path}",
        **route_spec(SetLimit, response=OverrideShown, text="The override", body=OverrideBody),
    )
    async def set_limit(
        request: Request, scope: ScopePath, name: NamePath, query: Annotated[NoQuery, Query()]
    ) -> Response:
        """Set or replace an override."""
        body = await bodies.model(request, OverrideBody)
        if body.concurrency is None and body.rate is None:
            raise BadRequest('set concurrency, rate or both, as in {"concurrency": 5, "rate": "10/s"}')
        count, period_ms = (0, 1_000) if body.rate is None else parse_rate(body.rate)
        return await apply(
            request, SetLimit(scope, name, body.concurrency or 0, count, period_ms, body.burst)
        )

    @router.delete(
        "/limits/{scope}/{name:path}", **route_spec(SetLimit, response=OverrideShown, text="Cleared")
    )
    async def clear_limit(
        request: Request, scope: ScopePath, name: NamePath, query: Annotated[NoQuery, Query()]
    ) -> Response:
        """Clear an override. A missing one is not an error."""
        return await apply(request, SetLimit(scope, name))
