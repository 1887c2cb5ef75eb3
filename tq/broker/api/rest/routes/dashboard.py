"""Serves the dashboard's static files from memory.

- They contain no broker data, so they need no key.
- The Content-Security-Policy allows only these files, whatever a payload or error contains. Do not relax it.
- Asset URLs include a hash of all files, so browsers cache them forever and still see upgrades at once.
- Each page preloads its modules, which saves about a dozen round trips.
"""

import posixpath
import re
from collections.abc import Iterator, Mapping
from functools import cache
from hashlib import blake2b
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import NamedTuple

from starlette.datastructures import Headers
from starlette.responses import Response

from tq.broker.api.rest.prefix import VARY, prefix_of

_IMPORT = re.compile(rb"^(?:import|export)\b[^'\";]*'(\.{1,2}/[^'\"]+)'", re.MULTILINE)
"""Static imports as Prettier formats them. Dynamic imports are not needed for the first render."""


def transitive_imports(files: Mapping[str, bytes], *entries: str) -> list[str]:
    """Return the entries and everything they import, breadth first, skipping missing files."""
    found: dict[str, None] = {}
    waiting = list(entries)
    for name in waiting:  # grows during iteration
        if name in found or name not in files:
            continue
        found[name] = None
        waiting += [_resolved(name, path.decode()) for path in _IMPORT.findall(files[name])]
    return list(found)


def _resolved(importer: str, path: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(importer), path))


ASSETS = "/assets/"
PAGES = {
    "/": "overview",
    "/tasks": "tasks",
    "/search": "search",
    "/timings": "timings",
    "/workers": "workers",
    "/queues": "queues",
    "/limits": "limits",
    "/schedules": "schedules",
    "/parked": "parked",
    "/dlq": "dlq",
    "/cluster": "cluster",
}
"""URL path -> page module."""
TASK_PAGE, MISSING_PAGE = "task", "missing"
MAIN = "app/main.js"
MODULES = b"<!-- modules -->"
"""Placeholder in index.html for the preload links."""
NOT_PAGES = ("/api/", "/docs", "/openapi", "/metrics", "/health", "/livez", "/readyz", "/leaderz", ASSETS)
"""Path prefixes that never get an HTML page, even when the path does not exist."""
MEDIA_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
}
"""Files with other extensions are not served."""
POLICY = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    )
)
HEADERS = {
    "Content-Security-Policy": POLICY,
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
}
REVALIDATE = {"Cache-Control": "no-cache"}
IMMUTABLE = {"Cache-Control": "public, max-age=31536000, immutable"}
_HASHED = re.compile(r"[0-9a-f]{16}/")
_ROOT_LINK = re.compile(rb' (?:href|src)="(?=/)')
DEPTH_MAX = 4
"""Maximum directory nesting."""


class StaticFile(NamedTuple):
    body: bytes
    media_type: str
    etag: str


class DashboardFiles:
    def __init__(self, found: Mapping[str, StaticFile]) -> None:
        """Take the files by their relative paths, which must include `index.html`."""
        hashes = "".join(f"{name} {file.etag}\n" for name, file in sorted(found.items()))
        self._hashed = blake2b(hashes.encode(), digest_size=8).hexdigest() + "/"
        self._assets = {name: file for name, file in found.items() if name != "index.html"}
        self._shells = {page: self._shell(found, page) for page in (*PAGES.values(), TASK_PAGE, MISSING_PAGE)}

    def respond(self, path: str, headers: Headers) -> Response | None:
        """Return the file or a 304, or None if the path is not part of the dashboard.

        Raises BadRequest for a page with an invalid proxy prefix.
        """
        file, caching = self._asset(path), REVALIDATE
        if file is not None and path.startswith(self._hashed, len(ASSETS)):
            caching = IMMUTABLE
        if file is None and self._is_page(path, headers):
            file, caching = _prefixed(self._shells[_page_at(path)], prefix_of(headers.raw)), REVALIDATE | VARY
        if file is None:
            return None
        response_headers = {**HEADERS, **caching, "ETag": file.etag}
        if _matches_etag(headers.get("if-none-match", ""), file.etag):
            return Response(status_code=304, headers=response_headers)
        return Response(file.body, headers=response_headers, media_type=file.media_type)

    def _asset(self, path: str) -> StaticFile | None:
        """Find an asset with or without a hash prefix. The hash may come from a node of another release."""
        if not path.startswith(ASSETS):
            return None
        name = path.removeprefix(ASSETS)
        return self._assets.get(_HASHED.sub("", name, count=1) if _HASHED.match(name) else name)

    def _shell(self, found: Mapping[str, StaticFile], page: str) -> StaticFile:
        """Build a page's HTML, with preload links and hashed asset URLs."""
        modules = transitive_imports(
            {name: file.body for name, file in found.items()}, MAIN, f"pages/{page}.js"
        )
        links = "\n    ".join(
            f'<link rel="modulepreload" href="{ASSETS}{name}" />' for name in modules if name != MAIN
        )
        body = found["index.html"].body.replace(MODULES, links.encode())
        body = body.replace(b'"' + ASSETS.encode(), f'"{ASSETS}{self._hashed}'.encode())
        return _file(body, MEDIA_TYPES[".html"])

    def _is_page(self, path: str, headers: Headers) -> bool:
        if path in PAGES:
            return True
        if path.startswith(NOT_PAGES):
            return False
        if path.startswith("/tasks/") and path.count("/") == 2:
            return True
        # Browsers get the not-found page; other clients get the JSON error.
        return "." not in path and "text/html" in headers.get("accept", "")


@cache
def load_dashboard() -> DashboardFiles:
    """Load the installed files, once per process. Raises OSError if they are missing."""
    root = files("tq.broker.api").joinpath("dashboard")
    return DashboardFiles(dict(_walk(root, "", DEPTH_MAX)))


def _walk(directory: Traversable, prefix: str, depth: int) -> Iterator[tuple[str, StaticFile]]:
    for entry in directory.iterdir():
        if entry.is_dir() and depth:
            yield from _walk(entry, f"{prefix}{entry.name}/", depth - 1)
            continue
        media_type = MEDIA_TYPES.get("." + entry.name.rpartition(".")[2])
        if media_type is not None:
            yield prefix + entry.name, _file(entry.read_bytes(), media_type)


def _file(body: bytes, media_type: str) -> StaticFile:
    return StaticFile(body, media_type, f'"{blake2b(body, digest_size=12).hexdigest()}"')


def _prefixed(shell: StaticFile, prefix: str) -> StaticFile:
    """Move the page's links under a proxy's prefix. Scripts find it in their own URL; see `app/prefix.js`."""
    if not prefix:
        return shell
    return _file(_ROOT_LINK.sub(rb"\g<0>" + prefix.encode(), shell.body), shell.media_type)


def _page_at(path: str) -> str:
    return PAGES.get(path, TASK_PAGE if path.startswith("/tasks/") else MISSING_PAGE)


def _matches_etag(if_none_match: str, etag: str) -> bool:
    known = (tag.strip().removeprefix("W/") for tag in if_none_match.split(","))
    return any(tag in (etag, "*") for tag in known)
