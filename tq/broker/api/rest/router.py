"""Declares routes. Most only translate their input to one request, and its reply to one view."""

import inspect
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Annotated, Any, TypeAlias, Unpack

from fastapi import APIRouter, Query, WebSocket
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from tq import messages
from tq.broker.api.rest.bodies import BodyReader
from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import NoQuery, TaskIdPath, parse_task_id
from tq.broker.api.rest.openapi import RouteOptions, route_spec
from tq.json_views.view import View
from tq.protocol.operations import OPERATIONS

Translator: TypeAlias = Callable[..., messages.Request]
Handler: TypeAlias = Callable[..., Awaitable[Response]]


def request_only(request: messages.Request, reply: messages.Reply) -> object:
    return request


def request_and_reply(request: messages.Request, reply: messages.Reply) -> object:
    return SimpleNamespace(request=request, reply=reply)


def _reply_only(request: messages.Request, reply: messages.Reply) -> object:
    return reply


class Router:
    """Adds routes, written as `METHOD /path`, in the order in which they are matched.

    A function's name is the operation id, which generated clients use, and its docstring the description.
    """

    def __init__(
        self, router: APIRouter, dispatcher: RestDispatcher, bodies: BodyReader, *, prefix: str = ""
    ) -> None:
        self._router = router
        self._prefix = prefix
        self.dispatcher = dispatcher
        self.bodies = bodies

    def translate(
        self,
        route: str,
        view: View[Any] | None,
        text: str = "Done",
        *,
        source: Callable[[Any, Any], object] = _reply_only,
        **options: Unpack[RouteOptions],
    ) -> Callable[[Translator], None]:
        """Decorate a function that returns the request to send. Its annotations declare the route.

        It takes the path's parameters, and optionally the models `query` and `body`. A `task_id` arrives as
        bytes. `source` maps the request and its reply to what `view` encodes; without a view, the response
        is 204.
        """

        def add(translator: Translator) -> None:
            signature = inspect.signature(translator, eval_str=True)
            annotations = {name: each.annotation for name, each in signature.parameters.items()}
            request_type, body = signature.return_annotation, annotations.get("body")
            reply_type = OPERATIONS[request_type].reply

            async def endpoint(request: Request, **values: Any) -> Response:
                if "task_id" in values:
                    values["task_id"] = parse_task_id(values["task_id"])
                if body is not None:
                    values["body"] = await self.bodies.model(request, body)
                message = translator(**{name: values[name] for name in annotations})
                reply = await self.dispatcher.call(request, message, reply_type)
                if view is None:
                    return Response(status_code=204)
                return await self.dispatcher.convert(
                    request, lambda: json_response(view.encode(source(message, reply)))
                )

            endpoint.__name__, endpoint.__doc__ = translator.__name__, translator.__doc__
            endpoint.__signature__ = _endpoint_signature(annotations)  # type: ignore[attr-defined]
            spec = route_spec(request_type, view, text, status=200 if view else 204, body=body, **options)
            self.handle(route, spec)(endpoint)

        return add

    def handle(self, route: str, spec: dict[str, Any], *, name: str = "") -> Callable[[Handler], None]:
        """Decorate a FastAPI endpoint that builds its own response. `spec` comes from `route_spec`."""
        method, path = route.split()

        def add(handler: Handler) -> None:
            operation_id = name or handler.__name__
            summary = operation_id.replace("_", " ").capitalize()
            self._router.add_api_route(
                self._prefix + path,
                handler,
                methods=[method],
                operation_id=operation_id,
                summary=summary,
                **spec,
            )

        return add

    def websocket(self, path: str) -> Callable[[Callable[[WebSocket], Awaitable[None]]], object]:
        return self._router.websocket(self._prefix + path)

    def reserve(self, path: str, *methods: str) -> None:
        """Respond 405 to these methods, so that a later route does not match the path as a name or id."""
        self._router.add_api_route(
            self._prefix + path, _refuse_method, methods=list(methods), include_in_schema=False
        )


def _endpoint_signature(annotations: dict[str, Any]) -> inspect.Signature:
    """Return the parameters that FastAPI supplies. The body is read later, within its size limit."""
    supplied = {"request": Request, **annotations}
    supplied.pop("body", None)
    supplied["query"] = Annotated[annotations.get("query", NoQuery), Query()]
    if "task_id" in supplied:
        supplied["task_id"] = TaskIdPath
    return inspect.Signature(
        [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation)
            for name, annotation in supplied.items()
        ]
    )


async def _refuse_method() -> None:
    raise HTTPException(405)
