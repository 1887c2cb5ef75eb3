"""The metrics server's responses and limits."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus

import pytest
from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open_metrics

from tests.integration.telemetry.scrapes import http_request, read_response
from tests.support.waiting import DEADLINE_S
from tq.telemetry import metrics_server
from tq.telemetry.metrics_server import (
    CONNECTIONS_MAX,
    CONTENT_TYPE,
    REQUEST_BYTES_MAX,
    MetricsServer,
    ScrapeAuthorizer,
    ScrapeRejection,
)

GET = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"


def one_gauge() -> CollectorRegistry:
    registry = CollectorRegistry()
    Gauge("tq_x", "X.", registry=registry).set(1)
    return registry


@asynccontextmanager
async def serving(gate: ScrapeAuthorizer | None = None) -> AsyncIterator[int]:
    server = MetricsServer(gate or one_gauge())
    _, port = await server.open("127.0.0.1", 0)
    try:
        yield port
    finally:
        server.close()


@pytest.fixture
async def port():
    async with serving() as number:
        yield number


async def test_a_scrape_gets_the_plain_format(port: int) -> None:
    status, headers, body = await http_request(port, GET)
    assert status == "HTTP/1.1 200 OK"
    assert headers["content-type"] == CONTENT_TYPE
    assert body.endswith(b"tq_x 1.0\n")


async def test_a_scrape_that_prefers_openmetrics_gets_it(port: int) -> None:
    accept = b"Accept: application/openmetrics-text;version=1.0.0,text/plain;q=0.5"
    _, headers, body = await http_request(port, b"GET /metrics HTTP/1.1\r\n" + accept + b"\r\n\r\n")
    assert headers["content-type"].startswith("application/openmetrics-text; version=1.0.0")
    assert [family.name for family in parse_open_metrics(body.decode())] == ["tq_x"]


async def test_a_connection_serves_scrape_after_scrape(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    for _ in range(3):
        writer.write(GET)
        status, headers, _ = await read_response(reader)
        assert (status, headers["connection"]) == ("HTTP/1.1 200 OK", "keep-alive")
    writer.write(GET.replace(b"Host: x", b"Connection: close"))
    await read_response(reader)
    assert await asyncio.wait_for(reader.read(), DEADLINE_S) == b""
    writer.close()


@pytest.mark.parametrize(
    ("request_line", "status"),
    [
        (b"GET /metrics?name=x HTTP/1.1", "200 OK"),
        (b"GET / HTTP/1.1", "404 Not Found"),
        (b"GET /metricsx HTTP/1.1", "404 Not Found"),
        (b"POST /metrics HTTP/1.1", "405 Method Not Allowed"),
        (b"\xff\xfe \x00", "405 Method Not Allowed"),
    ],
    ids=["query", "root", "other", "post", "garbage"],
)
async def test_other_paths_and_methods_are_rejected(port: int, request_line: bytes, status: str) -> None:
    answered, _, _ = await http_request(port, request_line + b"\r\n\r\n")
    assert answered == f"HTTP/1.1 {status}"


async def test_head_gets_the_headers_only(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"HEAD /metrics HTTP/1.0\r\n\r\n")
    answer = await asyncio.wait_for(reader.read(), DEADLINE_S)
    assert answer.startswith(b"HTTP/1.1 200 OK")
    assert answer.endswith(b"\r\n\r\n")
    writer.close()


@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
async def test_authorizer_can_reject_a_scrape(method: bytes) -> None:
    asked = []

    async def gate(authorization: str, address: str) -> CollectorRegistry | ScrapeRejection:
        asked.append((authorization, address))
        return (
            one_gauge()
            if authorization == "Bearer right"
            else ScrapeRejection(HTTPStatus.UNAUTHORIZED, "who are you?")
        )

    async with serving(gate) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(method + b" /metrics HTTP/1.1\r\nAuthorization: Bearer wrong\r\n\r\n")
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        assert head.startswith("HTTP/1.1 401 Unauthorized\r\n")
        assert "\r\nWWW-Authenticate: Bearer\r\n" in head
        if method == b"GET":
            assert await reader.readexactly(len("who are you?\n")) == b"who are you?\n"

        writer.write(b"GET /metrics HTTP/1.1\r\nAuthorization: Bearer right\r\n\r\n")
        status, _, body = await read_response(reader)
        assert (status, body[-8:]) == ("HTTP/1.1 200 OK", b"q_x 1.0\n")
        assert asked == [("Bearer wrong", "127.0.0.1"), ("Bearer right", "127.0.0.1")]
        assert (await http_request(port, b"GET /other HTTP/1.1\r\n\r\n"))[0] == "HTTP/1.1 404 Not Found"
        writer.close()


async def test_oversized_request_closes_the_connection(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"x" * (4 * REQUEST_BYTES_MAX))
    try:
        rest = await asyncio.wait_for(reader.read(), DEADLINE_S)
    except ConnectionResetError:
        rest = b""
    assert rest == b""
    writer.close()
    assert (await http_request(port, GET))[0] == "HTTP/1.1 200 OK"


async def test_incomplete_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_server, "REQUEST_WAIT_S", 0.05)

    async with serving() as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /met")
        assert await asyncio.wait_for(reader.read(), DEADLINE_S) == b""
        writer.close()


async def test_idle_connection_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_server, "IDLE_WAIT_S", 0.05)

    async with serving() as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        assert await asyncio.wait_for(reader.read(), DEADLINE_S) == b""
        writer.close()


async def test_idle_connections_are_evicted_for_a_new_scraper(port: int) -> None:
    held = [await asyncio.open_connection("127.0.0.1", port) for _ in range(CONNECTIONS_MAX)]
    for reader, writer in held:
        writer.write(GET)
        await read_response(reader)
    # The first connection sends again, so the second has been idle longest.
    held[0][1].write(GET)
    await read_response(held[0][0])
    assert (await http_request(port, GET))[0] == "HTTP/1.1 200 OK"
    with suppress(ConnectionResetError):
        assert await asyncio.wait_for(held[1][0].read(), DEADLINE_S) == b""
    for reader, writer in (held[0], held[2]):
        writer.write(GET)
        assert (await read_response(reader))[0] == "HTTP/1.1 200 OK"
    for _, writer in held:
        writer.close()


async def closed_on() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a scraper that got its response before the server closed."""
    server = MetricsServer(CollectorRegistry())
    _, port = await server.open("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(GET)
    await read_response(reader)
    server.close()
    return reader, writer


async def test_loop_shutdown_with_an_open_connection_logs_no_error() -> None:
    defects: list[object] = []

    asyncio.get_running_loop().set_exception_handler(lambda _, context: defects.append(context))
    _, writer = await closed_on()
    writer.transport.abort()
    assert defects == []


async def test_closing_the_server_closes_connections() -> None:
    reader, writer = await closed_on()
    assert await asyncio.wait_for(reader.read(), DEADLINE_S) == b""
    writer.close()
