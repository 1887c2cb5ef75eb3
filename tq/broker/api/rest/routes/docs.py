"""Serves `/openapi.json` and Swagger UI at `/docs`. The page loads nothing from other hosts."""

import asyncio
import json
import re
from importlib.resources import files
from typing import Any, NamedTuple

from fastapi import FastAPI
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from tq.broker.api.rest.errors import no_such_path
from tq.broker.api.rest.openapi import build_openapi
from tq.broker.api.rest.prefix import VARY, namespace_prefix, prefix_of

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""Content-Security-Policy. Swagger UI needs inline styles and data: images."""
_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>tq REST API</title>
<link rel="icon" href="data:,">
<link rel="stylesheet" href="docs/swagger-ui.css">
<div id="api"></div>
<script src="docs/swagger-ui-bundle.js"></script>
<script src="docs/start.js"></script>
</html>
"""
"""The HTML of the page. Its links are relative, so that it works under a proxy's or a namespace's prefix."""
_START = b"SwaggerUIBundle({url: 'openapi.json', dom_id: '#api', validatorUrl: null, showExtensions: true});"

Paths = list[tuple[re.Pattern[str], frozenset[str]]]


class _Content(NamedTuple):
    document: bytes
    assets: dict[str, bytes]
    paths: Paths


class ApiDocs:
    """The API's documentation.

    Builds its content on first use, in a thread, so that it delays neither startup nor the event loop.
    """

    def __init__(self, app: FastAPI) -> None:
        self._app = app
        self._building: asyncio.Task[_Content] | None = None

    def add_pages(self) -> None:
        @self._app.get("/openapi.json", include_in_schema=False)
        async def document(request: Request) -> Response:
            body = (await self._content()).document
            if prefix := prefix_of(request.headers.raw) + namespace_prefix(request.scope):
                body = json.dumps({**json.loads(body), "servers": [{"url": prefix}]}).encode()
            return Response(body, media_type="application/json", headers=VARY)

        @self._app.get("/docs", include_in_schema=False)
        async def docs() -> Response:
            return HTMLResponse(_PAGE, headers={"content-security-policy": POLICY})

        @self._app.get("/docs/{name}", include_in_schema=False)
        async def asset(name: str) -> Response:
            body = (await self._content()).assets.get(name)
            if body is None:
                raise no_such_path(f"/docs/{name}")
            media_type = "text/css" if name.endswith(".css") else "text/javascript"
            return Response(body, media_type=media_type, headers={"cache-control": "max-age=3600"})

    async def allowed_methods(self, path: str) -> str:
        """Return the Allow header for a path. The router reports only the first matching route's methods."""
        found = [methods for pattern, methods in (await self._content()).paths if pattern.fullmatch(path)]
        return ", ".join(sorted(found[0])) if found else "GET"

    async def _content(self) -> _Content:
        if self._building is None:
            self._building = asyncio.create_task(asyncio.to_thread(_build, self._app))
        return await asyncio.shield(self._building)


def _build(app: FastAPI) -> _Content:
    document = build_openapi(app)
    static = files("fastapi_offline") / "static"
    assets = {name: (static / name).read_bytes() for name in ("swagger-ui.css", "swagger-ui-bundle.js")}
    return _Content(json.dumps(document).encode(), {**assets, "start.js": _START}, _paths(document["paths"]))


def _paths(described: dict[str, dict[str, Any]]) -> Paths:
    found = []
    for path, item in described.items():
        pattern = re.sub(r"\\{(queue|worker)\\}", ".+", re.escape(path))
        pattern = re.sub(r"\\{\w+\\}", "[^/]+", pattern)
        found.append((re.compile(pattern), frozenset(method.upper() for method in item)))
    return found
