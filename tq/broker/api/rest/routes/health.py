"""Health probes, which need no key, and Prometheus metrics."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeAlias

from starlette.requests import Request
from starlette.responses import Response

from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import NoParameters
from tq.broker.api.rest.models.responses import PROBE
from tq.broker.api.rest.openapi import route_spec
from tq.broker.api.rest.prefix import named_namespace
from tq.broker.api.rest.router import Router
from tq.errors import AuthenticationFailed, BrokerUnavailable, TqError
from tq.json_views.cluster import HEALTH
from tq.messages import Alert, GetHealth, GetStats, Health, Ping, Stats

ALERTS_WAIT_S = 0.5
"""How long a health report waits for the alerts. It is short, because a probe may ask."""
RenderMetrics: TypeAlias = Callable[[str, str], Awaitable[tuple[str, bytes]]]
"""Maps an Accept header and a key's `namespace` setting to a content type and body."""


def add_health_routes(root: Router, stopping: asyncio.Event, render: RenderMetrics | None) -> None:
    """Add the probes and, unless `render` is None, `/metrics`."""

    def respond(found: Health) -> Response:
        if stopping.is_set():
            found = found.degraded("the broker is stopping")
        return json_response(HEALTH.encode(found), 200 if found.passes else 503)

    spec = route_spec(GetHealth, HEALTH, "Healthy", other_statuses={503: "Degraded"})

    @root.handle("GET /health", spec)
    async def health(request: Request, query: NoParameters) -> Response:
        """Get the broker's health. Returns 503 if it is degraded by more than a missing node.

        The counts are those of the caller's namespace. Only `default` needs no key. It lists no alerts.
        """
        return respond((await _health_for(root.dispatcher, request))._replace(alerts=()))

    @root.handle("GET /api/v1/health", spec)
    async def get_health(request: Request, query: NoParameters) -> Response:
        """Get the broker's health, as `/health` does, and the leader's alerts for the caller's namespace."""
        found = await _health_for(root.dispatcher, request)
        alerts = await _alerts_for(root.dispatcher, request) if found.leader else ()
        return respond(found._replace(alerts=alerts))

    @root.handle("GET /livez", route_spec(Ping, PROBE, "Alive"))
    async def livez(request: Request, query: NoParameters) -> Response:
        """Liveness probe. Restart the process if it fails."""
        return json_response(PROBE.encode("alive"))

    @root.handle("GET /readyz", route_spec(GetHealth, PROBE, "Ready", other_statuses={503: "Not ready"}))
    async def readyz(request: Request, query: NoParameters) -> Response:
        """Readiness probe. Returns 503 while the node cannot accept tasks."""
        found = await root.dispatcher.probe()
        is_ready = found.is_ready and not stopping.is_set()
        return json_response(PROBE.encode("ready" if is_ready else "not ready"), 200 if is_ready else 503)

    @root.handle(
        "GET /leaderz", route_spec(GetHealth, PROBE, "The leader", other_statuses={503: "Not the leader"})
    )
    async def leaderz(request: Request, query: NoParameters) -> Response:
        """Leader probe, for TCP proxies. Returns 200 only at a node that leads and is ready."""
        found = await root.dispatcher.probe()
        leads = found.is_leader and found.is_ready and not stopping.is_set()
        return json_response(PROBE.encode("leader" if leads else "not leader"), 200 if leads else 503)

    if render is not None:
        _add_metrics(root, render)


async def _health_for(dispatcher: RestDispatcher, request: Request) -> Health:
    if named_namespace(request.scope):
        return await dispatcher.call(request, GetHealth(), Health)
    if "authorization" in request.headers or not dispatcher.asks_for_keys:
        # A probe must not fail because it sends a stale key, or because key checks are backed up.
        with suppress(AuthenticationFailed, BrokerUnavailable):
            return await dispatcher.call(request, GetHealth(), Health)
    return await dispatcher.probe()


async def _alerts_for(dispatcher: RestDispatcher, request: Request) -> tuple[Alert, ...]:
    """Return the leader's alerts, or none if the caller may not read them or the leader does not answer."""
    if "authorization" in request.headers or not dispatcher.asks_for_keys:
        with suppress(TqError, TimeoutError):
            async with asyncio.timeout(ALERTS_WAIT_S):
                return (await dispatcher.call(request, GetStats(), Stats)).alerts
    return ()


def _add_metrics(root: Router, render: RenderMetrics) -> None:
    spec: dict[str, Any] = route_spec(GetStats) | {"response_class": Response}
    spec["responses"][200] = {
        "description": "Prometheus' text format",
        "content": {"text/plain": {"schema": {"type": "string"}}},
    }

    @root.handle("GET /metrics", spec)
    async def metrics(request: Request, query: NoParameters) -> Response:
        """Get the Prometheus metrics of what the key reaches, or of the namespace in the path."""
        reach = named_namespace(request.scope) or (await root.dispatcher.caller(request)).principal.namespace
        content_type, page = await render(request.headers.get("accept", ""), reach)
        return Response(page, headers={"content-type": content_type})
