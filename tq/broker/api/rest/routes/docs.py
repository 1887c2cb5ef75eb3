"""What the interface says of itself: `/openapi.json`, `/docs`, and which methods a path has.

`/docs`: the description of the interface as one page of HTML, made once. No script, and nothing from anywhere else.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any, NamedTuple

from fastapi import FastAPI
from starlette.responses import Response

from tq.broker.api.rest.openapi import build_openapi

POLICY = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; frame-ancestors 'none'"
"""For the header Content-Security-Policy: browsers hold the page to what is said above."""
_STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; color-scheme: light dark }
code, pre { font: 14px/1.4 ui-monospace, monospace } pre { overflow: auto; padding: .5rem; border: 1px solid #8886 }
summary { cursor: pointer; padding: .25rem 0 } section > details { border-top: 1px solid #8886 }
table { border-collapse: collapse } th, td { text-align: left; vertical-align: top; padding: .15rem 1rem .15rem 0 }
b.method { display: inline-block; min-width: 4.5rem }
"""


def docs_page(description: Mapping[str, Any]) -> bytes:
    """description: an OpenAPI document."""
    info = description["info"]
    title = f"{info['title']} {info['version']}"
    parts = [
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{escape(title)}</title>',
        f'<meta name="viewport" content="width=device-width"><style>{_STYLE}</style>',
        f"<h1>{escape(title)}</h1><p>{escape(info.get('description', ''))}</p>",
        '<p>The same for programs: <a href="/openapi.json">openapi.json</a></p><h2>Calls</h2><section>',
    ]
    for path, item in description["paths"].items():
        for method, operation in item.items():
            parts += _call(path, method, operation)
    parts.append("</section><h2>Bodies</h2><section>")
    for name, schema in sorted(description["components"]["schemas"].items()):
        parts.append(
            f'<details id="{escape(name)}"><summary>{escape(name)}</summary>{_json(schema)}</details>'
        )
    parts.append("</section></html>")
    return "".join(parts).encode()


def _call(path: str, method: str, operation: Mapping[str, Any]) -> Iterator[str]:
    yield f'<details><summary><b class="method">{method.upper()}</b> <code>{escape(path)}</code></summary>'
    yield f"<p>{escape(operation.get('description', ''))}</p>"
    permission = operation.get("x-tq-permission")
    if permission:
        yield f"<p>Permission: <code>{escape(str(permission))}</code></p>"
    rows = [
        (f"{each['name']}{' *' if each.get('required') else ''}", each["in"], _about(each))
        for each in operation.get("parameters", ())
    ]
    yield _table(("parameter", "in", ""), rows)
    body = operation.get("requestBody")
    if body:
        yield f"<p>Body: {_bodies(body)}</p>"
    responses = operation["responses"].items()
    found = [(code, each.get("description", ""), _bodies(each)) for code, each in sorted(responses)]
    yield _table(("status", "", "body"), [(code, escape(text), shown) for code, text, shown in found])
    yield "</details>"


def _about(parameter: Mapping[str, Any]) -> str:
    schema = {
        name: value for name, value in parameter["schema"].items() if name not in ("title", "description")
    }
    text = escape(parameter.get("description", ""))
    return f"{text} <code>{escape(json.dumps(schema, ensure_ascii=False))}</code>"


def _bodies(holder: Mapping[str, Any]) -> str:
    """Links to the schemas of a body's media types."""
    shown = []
    for kind, media in holder.get("content", {}).items():
        name = media.get("schema", {}).get("$ref", "").rpartition("/")[2]
        shown.append(f'<a href="#{escape(name)}">{escape(name)}</a>' if name else escape(kind))
    return ", ".join(shown)


def _table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Cells are HTML already."""
    if not rows:
        return ""
    lines = ["<tr>" + "".join(f"<td>{cell}</td>" for cell in row) + "</tr>" for row in rows]
    return (
        "<table><tr>" + "".join(f"<th>{cell}</th>" for cell in head) + "</tr>" + "".join(lines) + "</table>"
    )


def _json(value: object) -> str:
    return f"<pre>{escape(json.dumps(value, indent=2, ensure_ascii=False))}</pre>"


Paths = list[tuple[re.Pattern[str], frozenset[str]]]


class _Made(NamedTuple):
    document: bytes
    page: bytes
    paths: Paths


class ApiDocs:
    """Made once, when it is first asked for, on a thread.

    It costs as much as half of a broker's start, which should not wait for it, and any stranger may ask, which
    should not hold the loop.
    """

    def __init__(self, app: FastAPI) -> None:
        self._app = app
        self._making: asyncio.Task[_Made] | None = None

    def add_pages(self) -> None:
        """`/openapi.json` and `/docs`; neither is part of what it describes."""

        @self._app.get("/openapi.json", include_in_schema=False)
        async def document() -> Response:
            return Response((await self._made()).document, media_type="application/json")

        @self._app.get("/docs", include_in_schema=False)
        async def docs() -> Response:
            headers = {"content-type": "text/html; charset=utf-8", "content-security-policy": POLICY}
            return Response((await self._made()).page, headers=headers)

    async def allowed_methods(self, path: str) -> str:
        """As the Allow header has them; of a path that several templates fit, of the most literal one.

        A router knows only the first route that fits.
        """
        found = [methods for pattern, methods in (await self._made()).paths if pattern.fullmatch(path)]
        return ", ".join(sorted(found[0])) if found else ""

    async def _made(self) -> _Made:
        if self._making is None:
            self._making = asyncio.create_task(asyncio.to_thread(_make, self._app))
        return await asyncio.shield(self._making)


def _make(app: FastAPI) -> _Made:
    document = build_openapi(app)
    return _Made(json.dumps(document).encode(), docs_page(document), _paths(document["paths"]))


def _paths(described: dict[str, dict[str, Any]]) -> Paths:
    found = []
    for path, item in described.items():
        pattern = re.sub(r"\\{queue\\}", ".+", re.escape(path))
        pattern = re.sub(r"\\{\w+\\}", "[^/]+", pattern)
        found.append((re.compile(pattern), frozenset(method.upper() for method in item)))
    return found
