"""Health probes, which need no key, and Prometheus metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Annotated, TypeAlias

from fastapi import APIRouter, Query
from starlette.requests import Request
from starlette.responses import Response

from tq import json_views
from tq.broker.api.rest.dispatch import NULL_PEER, RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import NoQuery
from tq.broker.api.rest.models.responses import Alive, HealthShown
from tq.broker.api.rest.openapi import response_spec, route_spec
from tq.broker.auth.permissions import prober
from tq.broker.service import Caller
from tq.messages import GetHealth, GetStats, Health, Ping

RenderMetrics: TypeAlias = Callable[[str], tuple[str, bytes]]
"""Maps an Accept header to a content type and body."""


def add_health_routes(
    router: APIRouter, dispatcher: RestDispatcher, stopping: asyncio.Event, render: RenderMetrics | None
) -> None:
    """`/metrics` is omitted if `render` is None."""
    probe_caller = Caller(NULL_PEER, prober())

    async def health(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Get the broker's health. Returns 503 if it is degraded by more than a missing node."""
        found = await dispatcher.send(probe_caller, GetHealth(), Health)
        if stopping.is_set():
            found = found.degraded("the broker is stopping")
        return json_response(json_views.of_health(found), 200 if found.passes else 503)

    spec = route_spec(GetHealth, response=HealthShown, text="Healthy")
    spec["responses"][503] = response_spec("Degraded", HealthShown)
    router.get("/health", **spec)(health)
    router.get("/api/v1/health", **spec)(health)

    @router.get("/livez", **route_spec(Ping, response=Alive, text="Alive"))
    async def livez(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Liveness probe. Restart the process if it fails."""
        return json_response({"status": "alive"})

    ready = route_spec(GetHealth, response=Alive, text="Ready")
    ready["responses"][503] = response_spec("Not ready", Alive)

    @router.get("/readyz", **ready)
    async def readyz(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Readiness probe. Returns 503 while the node cannot accept tasks."""
        found = await dispatcher.send(probe_caller, GetHealth(), Health)
        is_ready = found.takes_tasks and not stopping.is_set()
        return json_response({"status": "ready" if is_ready else "not ready"}, 200 if is_ready else 503)

    leading = route_spec(GetHealth, response=Alive, text="The leader")
    leading["responses"][503] = response_spec("Not the leader", Alive)

    @router.get("/leaderz", **leading)
    async def leaderz(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Leader probe, for TCP proxies. Returns 200 only at a node that leads and is ready."""
        found = await dispatcher.send(probe_caller, GetHealth(), Health)
        leads = found.is_leader and found.takes_tasks and not stopping.is_set()
        return json_response({"status": "leader" if leads else "not leader"}, 200 if leads else 503)

    if render is not None:
        _add_metrics(router, dispatcher, render)


def _add_metrics(router: APIRouter, dispatcher: RestDispatcher, render: RenderMetrics) -> None:
    spec = route_spec(GetStats)
    spec["responses"][200] = {
        "description": "Prometheus' text format",
        "content": {"text/plain": {"schema": {"type": "string"}}},
    }

    @router.get("/metrics", response_class=Response, **spec)
    async def metrics(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Get Prometheus metrics. Requires `read_tasks` if authentication is on."""
        content_type, page = render(request.headers.get("accept", ""))
        return Response(page, headers={"content-type": content_type})
