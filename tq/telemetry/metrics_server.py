"""Prometheus rendering, and a minimal HTTP server for `GET /metrics` on brokers and workers.

The server runs on the caller's event loop. It supports keep-alive and both text formats, and limits
connections, request size and request time.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

from prometheus_client import CollectorRegistry
from prometheus_client.exposition import generate_latest
from prometheus_client.openmetrics.exposition import generate_latest as generate_open_metrics

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
OPEN_METRICS_TYPE = "application/openmetrics-text; version=1.0.0; charset=utf-8"
REQUEST_BYTES_MAX = 8 * 1024
REQUEST_WAIT_S = 5.0
"""Timeout for a request, from its first byte."""
IDLE_WAIT_S = 130.0
"""Idle timeout between requests: twice the longest common scrape interval."""
CONNECTIONS_MAX = 32
"""The most connections. A further one evicts the one that has been idle longest."""


class MetricsPage(NamedTuple):
    content_type: str
    body: bytes


class ScrapeRejection(NamedTuple):
    """The HTTP status and message of a rejected request."""

    status: HTTPStatus
    text: str


type ScrapeVerdict = CollectorRegistry | Callable[[str], Awaitable[MetricsPage]] | ScrapeRejection
"""The metrics that a client may see, or what renders them for an Accept header, or why it may see none."""
type ScrapeAuthorizer = Callable[[str, str], Awaitable[ScrapeVerdict]]
"""Decides what a client may scrape, from its Authorization header and its host."""


def render(registry: CollectorRegistry) -> bytes:
    """Render the registry in the Prometheus text format."""
    return generate_latest(registry)


def page_for(registry: CollectorRegistry, accept: str) -> MetricsPage:
    """Render the registry as OpenMetrics if the Accept header lists it, otherwise in the text format."""
    if "application/openmetrics-text" in accept:
        body: bytes = generate_open_metrics(registry)  # type: ignore[no-untyped-call]
        return MetricsPage(OPEN_METRICS_TYPE, body)
    return MetricsPage(CONTENT_TYPE, render(registry))


_CONNECTION_ERRORS = (OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError)


class MetricsServer:
    """Serves `/metrics` on a dedicated port."""

    def __init__(
        self, source: CollectorRegistry | ScrapeAuthorizer, is_ready: Callable[[], bool] | None = None
    ) -> None:
        """Prepare to serve.

        Every client may scrape a registry. With `is_ready`, the server also answers probes.
        """
        self._source = source
        self._is_ready = is_ready
        self._server: asyncio.Server | None = None
        self._writers: dict[asyncio.StreamWriter, None] = {}

    async def open(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> tuple[str, int]:
        """Listen and return the bound address. Port 0 picks a free port. Raises OSError."""
        self._server = await asyncio.start_server(
            self._serve,
            host,
            port,
            limit=REQUEST_BYTES_MAX,
            ssl=tls,
            ssl_handshake_timeout=None if tls is None else REQUEST_WAIT_S,
        )
        address = self._server.sockets[0].getsockname()
        return str(address[0]), int(address[1])

    @property
    def port(self) -> int:
        """The bound port. Valid after `open`."""
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    def close(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._server.close()
        for writer in tuple(self._writers):
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._writers) >= CONNECTIONS_MAX:
            self._writers.pop(longest := next(iter(self._writers)))
            longest.transport.abort()
        self._writers[writer] = None
        # A TLS peer may still be closing when the loop shuts down, and asyncio would log the cancelled
        # handler as an error.
        with suppress(*_CONNECTION_ERRORS, asyncio.CancelledError):
            while await self._serve_request(reader, writer):
                # Mark it as the most recently used.
                self._writers[writer] = self._writers.pop(writer, None)
        self._writers.pop(writer, None)
        writer.close()
        if (error := reader.exception()) is not None:
            error.__traceback__ = None  # it forms a cycle with the reader, which would keep the TLS buffers

    async def _serve_request(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Serve one request and return whether to keep the connection open."""
        async with asyncio.timeout(IDLE_WAIT_S):
            first = await reader.readexactly(1)
        async with asyncio.timeout(REQUEST_WAIT_S):
            head = first + await reader.readuntil(b"\r\n\r\n")
            line, _, rest = head.decode("latin-1").partition("\r\n")
            headers = _headers_of(rest)
            method, _, target = line.partition(" ")
            # Request bodies are never read, so the connection cannot be reused after one.
            is_last = (
                headers.get("connection", "").lower() == "close"
                or not line.endswith(" HTTP/1.1")
                or method not in ("GET", "HEAD")
                or bool(headers.keys() & {"content-length", "transfer-encoding"})
            )
            path = target.partition(" ")[0].partition("?")[0]
            status, page = await self._answer(method, path, headers, writer)
            # A HEAD response has no body, even for errors.
            writer.write(_response(status, page, is_last=is_last, has_body=method != "HEAD"))
            await writer.drain()
        return not is_last

    async def _answer(
        self, method: str, path: str, headers: dict[str, str], writer: asyncio.StreamWriter
    ) -> tuple[HTTPStatus, MetricsPage]:
        if self._is_ready is not None and path in ("/livez", "/readyz") and method in ("GET", "HEAD"):
            if path == "/livez":
                return HTTPStatus.OK, _text_page("alive")
            if self._is_ready():
                return HTTPStatus.OK, _text_page("ready")
            return HTTPStatus.SERVICE_UNAVAILABLE, _text_page("not ready")
        found = self._check_route(method, path) or await self._authorize(headers, writer)
        if isinstance(found, ScrapeRejection):
            return found.status, _text_page(found.text)
        accept = headers.get("accept", "")
        return HTTPStatus.OK, page_for(found, accept) if isinstance(
            found, CollectorRegistry
        ) else await found(accept)

    def _check_route(self, method: str, path: str) -> ScrapeRejection | None:
        """Reject anything other than GET or HEAD /metrics."""
        paths = "/metrics is" if self._is_ready is None else "/metrics, /livez and /readyz are"
        if method not in ("GET", "HEAD"):
            return ScrapeRejection(HTTPStatus.METHOD_NOT_ALLOWED, f"only GET {paths} supported")
        if path != "/metrics":
            return ScrapeRejection(HTTPStatus.NOT_FOUND, f"only GET {paths} supported")
        return None

    async def _authorize(self, headers: dict[str, str], writer: asyncio.StreamWriter) -> ScrapeVerdict:
        if isinstance(self._source, CollectorRegistry):
            return self._source
        address = writer.get_extra_info("peername")
        return await self._source(headers.get("authorization", ""), str(address[0]) if address else "")


def _headers_of(lines: str) -> dict[str, str]:
    """Parse headers with lowercased names, skipping malformed lines."""
    parts = (line.partition(":") for line in lines.splitlines())
    return {name.strip().lower(): value.strip() for name, colon, value in parts if colon}


def _text_page(text: str) -> MetricsPage:
    return MetricsPage("text/plain; charset=utf-8", f"{text}\n".encode())


def _response(status: HTTPStatus, page: MetricsPage, *, is_last: bool, has_body: bool = True) -> bytes:
    challenge = "WWW-Authenticate: Bearer\r\n" if status is HTTPStatus.UNAUTHORIZED else ""
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {page.content_type}\r\n{challenge}"
        f"Content-Length: {len(page.body)}\r\nConnection: {'close' if is_last else 'keep-alive'}\r\n\r\n"
    )
    return head.encode() + (page.body if has_body else b"")
