"""Builds each route's OpenAPI description: request type, permission, body and errors."""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from http import HTTPStatus
from typing import Any, TypedDict

from fastapi import FastAPI
from fastapi.openapi.utils import get_openapi
from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

from tq.broker.api.rest.codegen import adapt_for_generators
from tq.broker.api.rest.errors import (
    HttpError,
    internal_error,
    no_such_method,
    request_timeout,
    status_and_document,
    unsupported_media,
)
from tq.broker.api.rest.models.responses import ERROR
from tq.broker.auth.permissions import PERMISSION_OF
from tq.errors import (
    AuthenticationFailed,
    BadRequest,
    BrokerUnavailable,
    NamespaceNotFound,
    OutcomeUnknown,
    PayloadTooLarge,
    PermissionDenied,
    QueueFull,
    RateLimited,
    TqError,
    Unsupported,
)
from tq.json_views.view import Document, View
from tq.messages import Request, Submit
from tq.version import VERSION

_MODELS: dict[str, type[BaseModel]] = {}
_VIEW_SCHEMAS: dict[str, Document] = {}
"""Every body model and view that a route refers to, by name. Filled as routes are added."""
REF = "#/components/schemas/{model}"
EXAMPLE_MS = 1_893_456_000_000
VERB, PERMISSION, NO_PERMISSION, ANY_KEY = "x-tq-verb", "x-tq-permission", "none", "any"
"""OpenAPI extensions naming a route's request type and permission. `app` enforces the permission from them.
"""

RESERVED_PATH_ERROR = no_such_method("GET", "POST")
"""The 405 error of routes with `{task_id}`, which `batch` and `purge` also match but only for POST."""

DESCRIPTION = """\
Manage the tasks, queues and workers of a tq broker. All errors have the same body, whose `outcome` says
whether to retry. With authentication on, send `Authorization: Bearer KEY`. To select a namespace, put
`/ns/NAME` before any path, or use a key that is bound to it.
"""


class RouteOptions(TypedDict, total=False):
    """The arguments of `route_spec` that a function's signature does not imply."""

    errors: Sequence[type[TqError] | HttpError]
    body_required: bool


def route_spec(
    request_type: type[Request],
    view: View[Any] | None = None,
    text: str = "Done",
    *,
    status: int = 200,
    other_statuses: Mapping[int, str] | None = None,
    errors: Sequence[type[TqError] | HttpError] = (),
    body: type[BaseModel] | None = None,
    body_required: bool = True,
) -> dict[str, Any]:
    """Return FastAPI's keyword arguments for a route.

    text: describes the response.
    other_statuses: describes further responses with the same view.
    errors: those that are specific to the route.
    """
    common: tuple[type[TqError], ...] = (BadRequest, BrokerUnavailable, OutcomeUnknown)
    if PERMISSION_OF[request_type] is not None:
        common += (Unsupported, AuthenticationFailed, PermissionDenied, RateLimited, NamespaceNotFound)
    if request_type is Submit:
        common += (QueueFull,)
    examples = [each if isinstance(each, HttpError) else each() for each in (*common, *errors)]
    examples.append(internal_error())
    if body is not None:
        examples += [PayloadTooLarge(), unsupported_media("the body must be application/json")]
        examples.append(request_timeout("the request did not arrive in time"))
    permission = PERMISSION_OF[request_type]
    extra: dict[str, Any] = {VERB: request_type.__name__, PERMISSION: permission or NO_PERMISSION}
    extra["security"] = [{"key": []}, {}] if permission is not None else []
    if body is not None:
        extra["requestBody"] = {
            "required": body_required,
            "content": {"application/json": {"schema": _reference(body)}},
        }
    responses: dict[int | str, dict[str, Any]] = error_responses(examples)
    for code, description in {status: text, **(other_statuses or {})}.items():
        responses[code] = _response(description, view)
    return {"status_code": status, "responses": responses, "openapi_extra": extra}


def any_key_route_spec(view: View[Any], text: str) -> dict[str, Any]:
    """Like `route_spec`, for a route that needs a valid key but no permission."""
    examples = (
        BadRequest(),
        BrokerUnavailable(),
        AuthenticationFailed(),
        PermissionDenied(),
        NamespaceNotFound(),
        internal_error(),
    )
    responses: dict[int | str, dict[str, Any]] = error_responses(examples)
    responses[200] = _response(text, view)
    extra = {PERMISSION: ANY_KEY, "security": [{"key": []}, {}]}
    return {"status_code": 200, "responses": responses, "openapi_extra": extra}


def _response(text: str, view: View[Any] | None) -> dict[str, Any]:
    if view is None:
        return {"description": text}
    _VIEW_SCHEMAS.update(view.definitions)
    return {"description": text, "content": {"application/json": {"schema": view.schema}}}


def _reference(model: type[BaseModel]) -> dict[str, str]:
    _MODELS[model.__name__] = model
    return {"$ref": REF.format(model=model.__name__)}


def error_responses(examples: Sequence[TqError | HttpError]) -> dict[int | str, dict[str, Any]]:
    """Return one entry per status code, with an example of each error."""
    found: dict[int | str, dict[str, Any]] = {}
    for error in examples:
        status, document = status_and_document(error, EXAMPLE_MS)
        entry = found.setdefault(status, _response("", ERROR))
        code = str(document["code"])
        entry["content"]["application/json"].setdefault("examples", {})[code] = {"value": document}
        entry["description"] = ", ".join(filter(None, [entry["description"], code]))
        if status == HTTPStatus.METHOD_NOT_ALLOWED:
            entry["headers"] = {
                "Allow": {"description": "The allowed methods.", "schema": {"type": "string"}}
            }
        if status in (429, 503):
            entry["headers"] = {
                "Retry-After": {
                    "description": "Seconds to wait.",
                    "schema": {"type": "integer", "minimum": 1},
                }
            }
    return found


def build_openapi(app: FastAPI) -> dict[str, Any]:
    document = get_openapi(
        title="tq", version=VERSION, description=DESCRIPTION, routes=app.routes, openapi_version="3.1.0"
    )
    models = list(_MODELS.values())
    _, bodies = models_json_schema([(model, "validation") for model in models], ref_template=REF)
    components = document.setdefault("components", {})
    schemas = {**bodies["$defs"], **deepcopy(_VIEW_SCHEMAS)}
    components.setdefault("schemas", {}).update(sorted(schemas.items()))
    components["securitySchemes"] = {"key": {"type": "http", "scheme": "bearer"}}
    # Invalid parameters give 400, not FastAPI's 422.
    for item in document["paths"].values():
        for operation in item.values():
            operation["responses"].pop("422", None)
    for name in ("HTTPValidationError", "ValidationError"):
        components["schemas"].pop(name, None)
    adapt_for_generators(document)
    return document
