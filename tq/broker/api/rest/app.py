"""Puts the calls together into one ASGI application."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from fastapi import APIRouter, Depends, FastAPI
from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, HTTPConnection, Request
from starlette.responses import Response

from tq.broker.api.rest.bodies import BodyReader
from tq.broker.api.rest.dispatch import CALL_S_MAX, RestDispatcher, charge_if_malformed
from tq.broker.api.rest.errors import (
    ErrorResponder,
    HttpError,
    internal_error,
    no_such_method,
    no_such_path,
    validation_error,
)
from tq.broker.api.rest.middleware import RootMiddleware, without_query
from tq.broker.api.rest.models.parameters import reject_repeated_parameters
from tq.broker.api.rest.openapi import ANY_KEY, NO_PERMISSION, PERMISSION, VERB
from tq.broker.api.rest.routes.admin import add_admin_routes, add_overview_routes
from tq.broker.api.rest.routes.cluster import add_cluster_routes
from tq.broker.api.rest.routes.dashboard import DashboardFiles, load_dashboard
from tq.broker.api.rest.routes.docs import ApiDocs
from tq.broker.api.rest.routes.events import KEY_CHECK_S, add_event_routes
from tq.broker.api.rest.routes.health import RenderMetrics, add_health_routes
from tq.broker.api.rest.routes.tasks import (
    SubmitHandlers,
    TaskListHandler,
    add_bulk_routes,
    add_read_routes,
    add_task_routes,
)
from tq.broker.auth.permissions import PERMISSION_OF
from tq.broker.events import Feed
from tq.broker.metrics.request_counters import Observer
from tq.broker.parser_process import Offload
from tq.broker.service import Service
from tq.clock import Clock
from tq.errors import TqError
from tq.version import VERSION

API = "/api/v1"


@dataclass(slots=True)
class RestContext:
    """What the application is made of.

    stopping: set when the broker begins to stop. render_metrics: None = not served here. call_s_max: longest wait
    for the service. check_s: how soon a stream whose key was withdrawn ends. site: the dashboard's files.
    """

    service: Service
    observer: Observer
    feed: Feed
    clock: Clock
    new_id: Callable[[], bytes]
    render_metrics: RenderMetrics | None = None
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    bodies: BodyReader = field(default_factory=BodyReader)
    offload: Offload = field(default_factory=Offload)
    call_s_max: float = CALL_S_MAX
    check_s: float = KEY_CHECK_S
    site: DashboardFiles = field(default_factory=load_dashboard)
    node_id: str = ""


def make_app(parts: RestContext, answers: ErrorResponder) -> RootMiddleware:
    """The whole REST interface as ASGI."""
    gate = RestDispatcher(parts.service, call_s_max=parts.call_s_max)
    submits = SubmitHandlers(gate, parts.bodies, parts.offload, parts.new_id)
    pages = TaskListHandler(gate)
    app = make_fastapi(parts, gate, submits, pages, answers)
    shortcuts = {
        ("POST", f"{API}/tasks"): without_query(submits.one),
        ("POST", f"{API}/tasks/batch"): without_query(submits.many),
        ("GET", f"{API}/tasks"): pages.shortcut,
    }
    return RootMiddleware(app, shortcuts, parts.site, f"{API}/events", parts.service, answers)


def make_fastapi(
    parts: RestContext,
    gate: RestDispatcher,
    submits: SubmitHandlers,
    pages: TaskListHandler,
    answers: ErrorResponder,
) -> FastAPI:
    """Every route, with what OpenAPI says of it."""
    app = FastAPI(
        title="tq",
        version=VERSION,
        openapi_url=None,
        redirect_slashes=False,
        dependencies=[Depends(_authorize(gate))],
    )
    description = ApiDocs(app)
    for kind, handler in _exception_handlers(parts.service, answers, description).items():
        app.add_exception_handler(kind, handler)
    api = APIRouter(prefix=API)
    # First, so that `batch` and `purge` are no ids.
    _reserve_task_paths(api)
    add_admin_routes(api, gate, parts.bodies)
    add_bulk_routes(api, gate, parts.bodies)
    add_cluster_routes(api, gate, parts.bodies)
    add_overview_routes(api, gate, parts.node_id)
    add_task_routes(api, gate, parts.bodies, submits)
    add_read_routes(api, gate, pages, parts.stopping)
    add_event_routes(api, gate, parts.feed, answers, parts.stopping, parts.check_s)
    app.include_router(api)
    add_health_routes(app.router, gate, parts.stopping, parts.render_metrics)
    description.add_pages()
    return app


def _reserve_task_paths(router: APIRouter) -> None:
    """Without this, `GET /tasks/batch` would be a look at a task of that name."""

    @router.api_route("/tasks/batch", methods=["GET", "DELETE"], include_in_schema=False)
    @router.api_route("/tasks/purge", methods=["GET", "DELETE"], include_in_schema=False)
    async def refuse() -> None:
        raise HTTPException(405)


def _authorize(gate: RestDispatcher) -> Callable[[HTTPConnection], Awaitable[None]]:
    """What every call begins with: who asks, and whether they may, comes before what they ask."""
    verbs = {verb.__name__: verb for verb in PERMISSION_OF}

    async def check(request: HTTPConnection) -> None:
        """Raises AuthenticationFailed, PermissionDenied, BadRequest."""
        if request.scope["type"] != "http":
            return  # the stream of events takes its key in another way, and looks itself
        told = request.scope["route"].openapi_extra or {}
        if told.get(PERMISSION) == ANY_KEY:
            await gate.caller(request)
        elif told.get(PERMISSION, NO_PERMISSION) != NO_PERMISSION:
            await gate.authorize(request, verbs[told[VERB]])
        reject_repeated_parameters(request.scope["query_string"])

    return check


def _exception_handlers(service: Service, answers: ErrorResponder, description: ApiDocs) -> dict[Any, Any]:
    """FastAPI's own errors in our shape; ours are passed on to the same function."""

    async def ours(request: Request, error: TqError | HttpError) -> Response:
        return answers.response(charge_if_malformed(service, request.scope, error))

    async def left(request: Request, error: ClientDisconnect) -> Response:
        return Response()  # to nobody

    async def defect(request: Request, error: Exception) -> Response:
        # It is raised again after this, and logged by `Front`.
        return answers.response(internal_error())

    async def wrong_parameter(request: Request, error: RequestValidationError) -> Response:
        faults = [{**fault, "loc": fault["loc"][1:]} for fault in error.errors()]
        return answers.response(charge_if_malformed(service, request.scope, validation_error(faults)))

    async def not_found(request: Request, error: HTTPException) -> Response:
        fault: HttpError | TqError
        if error.status_code == 404:
            fault = no_such_path(request.url.path)
        elif error.status_code == 405:
            fault = no_such_method(request.method, await description.allowed_methods(request.url.path))
        else:
            fault = HttpError(error.status_code, "BAD_REQUEST", str(error.detail))
        return answers.response(fault)

    return {
        TqError: ours,
        HttpError: ours,
        RequestValidationError: wrong_parameter,
        HTTPException: not_found,
        ClientDisconnect: left,
        Exception: defect,
    }
