"""Exact limits, repeated parameters, and the format and logging of rejections."""

import asyncio
import json
import re
from collections.abc import Iterator
from io import StringIO

import pytest

from tests.integration.broker.api.rest.serving import (
    TASKS,
    VIEW,
    Keys,
    RawResponse,
    ScriptedServer,
    read_response,
    request_bytes,
    scripted,
)
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.api.rest.connection import HEAD_BYTES_MAX
from tq.messages import GetTask

ONE = f"{TASKS}/018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10"
EVENTS = "/api/v1/events"
HANDSHAKE = {
    "connection": "Upgrade",
    "upgrade": "websocket",
    "sec-websocket-version": "13",
    "sec-websocket-key": "dGhlIHNhbXBsZSBub25jZQ==",
}


@pytest.fixture
def log() -> Iterator[StringIO]:
    """What is written from `debug` up, by tq and by the libraries."""
    with logged("debug") as kept:
        yield kept.stream


def lines(log: StringIO) -> list[dict[str, object]]:
    return [json.loads(line) for line in log.getvalue().splitlines()]


async def handshake(server: ScriptedServer, target: str, **changed: str) -> RawResponse:
    """The answer to a WebSocket handshake, with some of its headers changed, or left out when empty."""
    headers = HANDSHAKE | {name.replace("_", "-"): value for name, value in changed.items()}
    sent = [f"{name}: {value}" for name, value in headers.items() if value]
    reader, writer = await server.dial()
    writer.write(request_bytes("GET", target, b"", *sent))
    return await read_response(reader)


async def test_handshake_that_is_not_a_get_is_answered() -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        writer.write(request_bytes("POST", EVENTS, b"", *(": ".join(each) for each in HANDSHAKE.items())))

        assert 400 <= (await read_response(reader)).status < 500


# ---------------------------------------------------------------- heads


def head_of(size: int) -> bytes:
    bare = request_bytes("GET", "/livez", b"", "X-Filler: ")
    return bare.replace(b"X-Filler: ", b"X-Filler: " + b"y" * (size - len(bare)))


@pytest.mark.parametrize("pieces", [1, 2, 20], ids=["whole", "in two", "in many"])
@pytest.mark.parametrize(("size", "status"), [(HEAD_BYTES_MAX, 200), (HEAD_BYTES_MAX + 1, 400)])
async def test_a_head_may_be_as_large_as_the_limit_and_not_a_byte_larger(
    size: int, status: int, pieces: int
) -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        sent, step = head_of(size), -(-size // pieces)
        for start in range(0, size, step):
            writer.write(sent[start : start + step])
            await asyncio.sleep(0)

        assert (await read_response(reader)).status == status


async def test_pipelined_request_has_the_same_header_limit() -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        writer.write(head_of(HEAD_BYTES_MAX) + head_of(HEAD_BYTES_MAX + 1))

        assert [(await read_response(reader)).status for _ in range(2)] == [200, 400]


# ---------------------------------------------------------------- parameters


@pytest.mark.parametrize(
    ("target", "names"),
    [
        (f"{TASKS}?limit=5&limit=6", ["limit"]),
        (f"{TASKS}?status=pending&queue=a&status=pending&queue=", ["status", "queue"]),
        (f"{ONE}?wait=1&wait=1", ["wait"]),
        (f"{TASKS}?lim%69t=1&limit=2", ["limit"]),
    ],
    ids=["once more", "two", "alike", "escaped"],
)
async def test_a_parameter_that_is_given_twice_is_refused_by_name(target: str, names: list[str]) -> None:
    async with scripted() as server:
        answer = await server.http.get(target)
        assert server.backend.seen == []

    assert answer.status_code == 400
    assert answer.json()["error"] == "; ".join(f"{name}: is given more than once" for name in names)


async def test_a_wait_may_be_a_fraction_of_a_second() -> None:
    async with scripted() as server:
        server.backend.replies[GetTask] = VIEW
        started = asyncio.get_running_loop().time()
        answer = await server.http.get(f"{ONE}?wait=0.05")
        took = asyncio.get_running_loop().time() - started

    assert answer.status_code == 200
    assert 0.05 <= took < DEADLINE_S


@pytest.mark.parametrize("wait", ["-1", "60.1", "1e1", "nan", "inf", ".5", "1.", "%201"])
async def test_a_wait_that_is_no_number_of_seconds_is_refused(wait: str) -> None:
    async with scripted() as server:
        answer = await server.http.get(f"{ONE}?wait={wait}")

    assert answer.status_code == 400
    assert answer.json()["error"].startswith("wait: ")


@pytest.mark.parametrize(
    ("query", "name"),
    [
        ("statuses=pending,complete", "statuses[1]"),
        ("task_ids=mine", "task_ids[0]"),
        ("types=task_updates", "types[0]"),
        ("queues=a%00b", "queues[0]"),
        ("since=1&since=1", "since"),
        ("queue=mail", "queue"),
    ],
)
async def test_a_filter_that_no_event_can_pass_is_refused_by_name(query: str, name: str) -> None:
    async with scripted() as server:
        answer = await handshake(server, f"{EVENTS}?{query}")

    assert answer.status == 400
    assert str(json.loads(answer.body)["error"]).startswith(f"{name}: ")


# ---------------------------------------------------------------- refusals


@pytest.mark.parametrize(
    ("target", "changed", "status"),
    [
        (f"{EVENTS}?x=1", {}, 400),
        (EVENTS, {"origin": "http://elsewhere.example"}, 403),
        (EVENTS, {"origin": "http://tq.example"}, 403),
        (EVENTS, {"authorization": "Bearer wrong"}, 401),
        ("/nothing", {}, 404),
        (EVENTS, {"sec_websocket_key": ""}, 400),
        (EVENTS, {"sec_websocket_version": "8"}, 400),
    ],
    ids=["filter", "origin", "name", "key", "path", "handshake", "version"],
)
async def test_rejected_websocket_gets_the_error_body_and_logs_no_error(
    target: str, changed: dict[str, str], status: int, log: StringIO
) -> None:
    async with scripted(access=Keys() if "authorization" in changed else None) as server:
        answer = await handshake(server, target, **changed)
        assert answer.status == status
        assert answer.headers["content-type"] == "application/json"
        assert json.loads(answer.body).keys() == {"error", "code", "outcome", "timestamp"}
        await async_wait_until(lambda: not server.server.connections_held)
    assert [line["event"] for line in lines(log) if line["level"] != "debug"] == []


async def test_a_stream_that_is_cut_when_the_broker_stops_is_no_error(log: StringIO) -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        sent = [f"{name}: {value}" for name, value in HANDSHAKE.items()]
        writer.write(request_bytes("GET", EVENTS, b"", *sent))
        async with asyncio.timeout(DEADLINE_S):
            assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
    assert [line["event"] for line in lines(log) if line["level"] not in ("debug", "info")] == []


async def test_a_refused_request_has_a_line_at_debug_without_payload_or_key(log: StringIO) -> None:
    async with scripted(access=Keys()) as server:
        await server.http.post(
            TASKS,
            json={"task_type": "", "payload": "secret"},
            headers={"authorization": "Bearer submit_tasks"},
        )
        await server.http.get(TASKS, headers={"authorization": "Bearer secret"})
    found = [line for line in lines(log) if line["event"] == "request_refused"]
    assert [(line["code"], line["component"]) for line in found] == [
        ("BAD_REQUEST", "rest"),
        ("AUTHENTICATION_FAILED", "rest"),
    ]
    assert "secret" not in log.getvalue()


# ---------------------------------------------------------------- what OpenAPI says


async def test_openapi_names_the_errors_that_can_happen() -> None:
    async with scripted() as server:
        paths = (await server.http.get("/openapi.json")).json()["paths"]
        not_allowed = await server.http.get(f"{TASKS}/batch")

    operations = {
        (path, method): operation for path, item in paths.items() for method, operation in item.items()
    }
    assert all("500" in each["responses"] for each in operations.values())
    with_405 = {name for name, each in operations.items() if "405" in each["responses"]}
    assert with_405 == {(f"{TASKS}/{{task_id}}", method) for method in ("get", "patch", "delete")}
    assert not_allowed.status_code == 405
    assert all(
        ("501" in each["responses"]) == (each.get("x-tq-verb") not in (None, "Ping", "GetHealth"))
        for each in operations.values()
    )


async def test_swagger_ui_is_served_entirely_by_the_broker() -> None:
    async with scripted() as server:
        page = await server.http.get("/docs")
        assets = [await server.http.get(f"/{path}") for path in re.findall(r'"(docs/[^"]+)"', page.text)]
        assert (await server.http.get("/docs/other.js")).status_code == 404

    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert page.headers["content-security-policy"].startswith("default-src 'none'")
    assert [asset.status_code for asset in assets] == [200] * 3
    assert "//" not in page.text


async def test_a_task_id_is_hexadecimal_digits_and_not_whatever_python_reads_as_a_number() -> None:
    async with scripted() as server:
        answer = await server.http.post(TASKS, json={"task_type": "t", "task_id": "+0_" + "1" * 29})

    assert answer.status_code == 400
    assert "task_id: should be a UUID" in answer.json()["error"]


@pytest.mark.parametrize("key", ["submit_tasks", "read_tasks"])
async def test_asking_needs_both_permissions(key: str) -> None:
    async with scripted(access=Keys()) as server:
        path, headers = f"{TASKS}/{'0' * 32}/ask", {"authorization": f"Bearer {key}"}
        response = await server.http.post(path, json={"name": "add"}, headers=headers)
    assert response.status_code == 403
