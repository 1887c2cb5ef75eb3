"""Size limits, timeouts, pipelining and request smuggling."""

import asyncio
import json

import pytest

from tests.integration.broker.api.rest.serving import (
    TASKS,
    VIEW,
    ScriptedServer,
    read_response,
    read_to_end,
    request_bytes,
    scripted,
)
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.admission.limits import Limits
from tq.broker.api.rest.bodies import BODY_BYTES_MAX, SUBMIT_BODY_BYTES_MAX, BodyReader
from tq.broker.api.rest.connection import HttpConnection, Phase
from tq.messages import GetStats, ListTasks, PauseQueue, Request, Submit, TaskPage
from tq.model.task import PAYLOAD_BYTES_MAX

TASK = b'{"task_type":"t","task_id":"018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10"}'
SHORT = Limits(handshake_ms=80, linger_ms=80, idle_ms=1_000, unread_ms=80)
FAR_MS = 10**12
"""Later than any time a connection is given, by a clock that the test moves."""
CHUNKED = ("Content-Type: application/json", "Transfer-Encoding: chunked")


def chunk(data: bytes) -> bytes:
    return f"{len(data):x}\r\n".encode() + data + b"\r\n"


# ---------------------------------------------------------------- sizes


@pytest.mark.parametrize(
    ("path", "bytes_max"), [(TASKS, SUBMIT_BODY_BYTES_MAX), (f"{TASKS}/purge", BODY_BYTES_MAX)]
)
async def test_a_body_announced_too_large_is_refused_unread(path: str, bytes_max: int) -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        writer.write(request_bytes("POST", path, length=bytes_max + 1))
        answer = await read_response(reader)

    assert (answer.status, answer.code) == (413, "PAYLOAD_TOO_LARGE")


async def test_endless_body_is_rejected_at_the_limit() -> None:
    async with scripted(limits=SHORT) as server:
        reader, writer = await server.dial()
        writer.write(request_bytes("POST", f"{TASKS}/purge", b"", *CHUNKED))
        sent = 0
        answering = asyncio.ensure_future(read_response(reader))
        while not answering.done():
            writer.write(chunk(b" " * 16_384))
            sent += 16_384
            await writer.drain()
            await asyncio.sleep(0)
        assert (answering.result().status, answering.result().code) == (413, "PAYLOAD_TOO_LARGE")
        assert server.parts.bodies.held_bytes == 0

        await async_wait_until(lambda: server.server.connections_held == 0)


async def test_the_largest_payload_passes_and_one_byte_more_does_not() -> None:
    async with scripted() as server:
        largest = await server.http.post(
            TASKS, json={"task_type": "t", "payload_json": "x" * (PAYLOAD_BYTES_MAX - 2)}
        )
        over = await server.http.post(
            TASKS, json={"task_type": "t", "payload_json": "x" * (PAYLOAD_BYTES_MAX - 1)}
        )

    assert largest.status_code == 201
    assert (over.status_code, over.json()["code"]) == (413, "PAYLOAD_TOO_LARGE")


async def test_all_bodies_together_are_bounded() -> None:
    async with scripted(bodies=BodyReader(total_bytes_max=100_000)) as server:
        reader, writer = await server.dial()
        writer.write(request_bytes("POST", TASKS, b" " * 90_000, length=1_000_000))
        await async_wait_until(lambda: server.parts.bodies.held_bytes == 90_000)

        refused = await server.http.post(TASKS, content=b" " * 20_000)
        writer.transport.abort()
        await async_wait_until(lambda: not server.parts.bodies.held_bytes)
        passed = await server.http.post(TASKS, json={"task_type": "t"})

    assert (refused.status_code, refused.json()["code"]) == (503, "BROKER_UNAVAILABLE")
    assert passed.status_code == 201


async def test_a_head_without_end_is_refused() -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        writer.write(b"GET / HTTP/1.1\r\n" + b"X-Filler: y\r\n" * 10_000)
        answer = await read_response(reader)

        assert (answer.status, answer.code) == (400, "BAD_REQUEST")
        writer.close()


# ---------------------------------------------------------------- times


@pytest.mark.parametrize(
    "sent",
    [
        b"GET",
        b"GET / HTTP/1.1\r\nHost: x\r\n",
        request_bytes("POST", TASKS, b"{", length=9),
        request_bytes("POST", TASKS, b"{", length=900_000),
    ],
    ids=["method", "head", "body", "large body"],
)
async def test_incomplete_request_times_out_with_408(sent: bytes) -> None:
    async with scripted(limits=SHORT) as server:
        reader, writer = await server.dial()
        writer.write(sent)
        answer = await read_response(reader)

        assert (answer.status, answer.code) == (408, "REQUEST_TIMEOUT")
        assert await read_to_end(reader) == b""
        await async_wait_until(lambda: server.server.connections_held == 0)


@pytest.mark.parametrize(
    "sent",
    [request_bytes("POST", TASKS, b"{", length=9), request_bytes("POST", TASKS, b"", *CHUNKED) + b"9\r\n{"],
    ids=["length", "chunks"],
)
async def test_sweep_tolerates_a_closed_connection(sent: bytes) -> None:
    """A sweep looks at its connections in slices, and may come to one that has gone since it began."""

    async with scripted() as server:
        _, writer = await server.dial()
        writer.write(sent)
        await async_wait_until(lambda: server.server.connections_held)
        (connection,) = server.server.state.connections
        assert isinstance(connection, HttpConnection)
        await async_wait_until(lambda: connection.phase is Phase.BODY)
        writer.transport.abort()
        await async_wait_until(lambda: not server.server.connections_held)

        for now_ms in (FAR_MS, 2 * FAR_MS, 3 * FAR_MS):
            connection.sweep(now_ms)


async def test_trickled_headers_time_out() -> None:
    async with scripted(limits=SHORT) as server:
        reader, writer = await server.dial()
        answering = asyncio.ensure_future(read_response(reader))
        for byte in request_bytes("GET", "/livez", b"", "X-Filler: " + "y" * 10_000):
            if answering.done():
                break
            writer.write(bytes([byte]))
            await asyncio.sleep(0.005)

        assert (await answering).status == 408


async def test_a_connection_that_says_nothing_is_closed() -> None:
    async with scripted(limits=SHORT) as server:
        reader, _ = await server.dial()

        assert await read_to_end(reader) == b""


async def test_client_that_does_not_read_is_disconnected() -> None:
    async with scripted(limits=SHORT) as server:
        page = server.backend.replies[ListTasks]
        assert isinstance(page, TaskPage)
        server.backend.replies[ListTasks] = page._replace(tasks=(VIEW._replace(error="x" * 10_000),) * 1_000)
        _, writer = await server.dial()
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        writer.write(request_bytes("GET", TASKS))

        await async_wait_until(lambda: server.backend.seen)
        await async_wait_until(lambda: server.server.connections_held == 0)


# ---------------------------------------------------------------- one request after the other


async def answers_to(server: ScriptedServer, sent: bytes, count: int) -> list[tuple[int, bytes]]:
    reader, writer = await server.dial()
    writer.write(sent)
    found = [await read_response(reader) for _ in range(count)]
    return [(answer.status, answer.body) for answer in found]


async def test_pipelined_requests_are_served_in_order() -> None:
    async with scripted() as server:
        sent = [request_bytes("GET", path) for path in ("/livez", "/nothing", "/readyz", "/metrics")]
        found = await answers_to(server, b"".join(sent), 4)

        assert [status for status, _ in found] == [200, 404, 200, 200]


async def test_request_received_during_another_waits_its_turn() -> None:
    async with scripted() as server:
        server.backend.hold = True
        reader, writer = await server.dial()
        writer.write(request_bytes("POST", "/api/v1/queues/q/resume"))
        await async_wait_until(lambda: server.backend.held)
        writer.write(request_bytes("GET", "/nothing") + request_bytes("GET", "/metrics"))
        await writer.drain()
        server.backend.release()

        assert [(await read_response(reader)).status for _ in range(3)] == [200, 404, 200]


REQUESTS = {
    "get": request_bytes("GET", "/api/v1/stats"),
    "get with a query": request_bytes("GET", f"{TASKS}?limit=5&queue=a%20b"),
    "escaped path": request_bytes("POST", "/api/v1/queues/%C3%A4/pause"),
    "submit": request_bytes("POST", TASKS, TASK),
    "no content": request_bytes("DELETE", f"{TASKS}/{'0' * 32}"),
    "bad body": request_bytes("POST", TASKS, b"{"),
    "wrong path": request_bytes("GET", "/no"),
    "wrong method": request_bytes("POST", "/livez"),
    "head": request_bytes("HEAD", "/livez"),
    "wrong key": request_bytes("GET", "/livez", b"", "Authorization: Basic x"),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_a_request_in_one_piece_is_answered_like_the_same_in_two(name: str) -> None:
    sent = REQUESTS[name]
    body_at = sent.index(b"\r\n\r\n") + 4

    async def ask(server: ScriptedServer, *pieces: bytes) -> tuple[list[bytes], list[Request]]:
        reader, writer = await server.dial()
        for piece in pieces:
            writer.write(piece)
            if piece is not pieces[-1]:
                await async_wait_until(
                    lambda: any(
                        each.phase in (Phase.HEAD, Phase.BODY) for each in server.server.state.connections
                    )
                )
        head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), DEADLINE_S)
        writer.close()
        await async_wait_until(lambda: not server.server.connections_held)
        seen, server.backend.seen = server.backend.seen, []
        return sorted(line for line in head.lower().split(b"\r\n") if not line.startswith(b"date")), seen

    async with scripted() as server:
        whole = await ask(server, sent)
        assert whole == await ask(server, sent[:10], sent[10:])
        if body_at < len(sent):
            assert whole == await ask(server, sent[:body_at], sent[body_at:])


AMBIGUOUS = {
    "two lengths": [f"Content-Length: {len(TASK)}", "Content-Length: 3"],
    "length and chunks": [f"Content-Length: {len(TASK)}", "Transfer-Encoding: chunked"],
    "chunks and something": ["Transfer-Encoding: chunked, identity"],
    "length with a sign": [f"Content-Length: +{len(TASK)}"],
    "length of a list": [f"Content-Length: {len(TASK)}, 3"],
    "space before the colon": [f"Content-Length : {len(TASK)}"],
    "no host": [],
}


@pytest.mark.parametrize("name", AMBIGUOUS)
async def test_ambiguous_framing_is_rejected(name: str) -> None:
    async with scripted() as server:
        host = [] if name == "no host" else ["Host: x"]
        head = [f"POST {TASKS} HTTP/1.1", *host, "Content-Type: application/json", *AMBIGUOUS[name]]
        smuggled = request_bytes("POST", "/api/v1/queues/q/pause")
        reader, writer = await server.dial()
        writer.write("\r\n".join([*head, "", ""]).encode() + TASK + smuggled)
        answer = await read_response(reader)

        assert (400 <= answer.status < 500) or answer.status == 501
        assert await read_to_end(reader) == b""
        assert [verb for verb in server.backend.seen if type(verb) in (PauseQueue, Submit)] == []


@pytest.mark.parametrize(
    "sent",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00" * 200,
        b"*1\r\n$4\r\nPING\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET /\r\n\r\n",
        b"\r\n\r\n\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n",
        b"POST /api/v1/events HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: upgrade\r\n"
        b"Content-Length: 0\r\n\r\n",
    ],
    ids=["tls", "resp", "http/2", "http/0.9", "nothing", "half a websocket", "post as a websocket"],
)
async def test_non_http_input_is_rejected(sent: bytes) -> None:
    async with scripted(limits=SHORT) as server:
        reader, writer = await server.dial()
        writer.write(sent)
        text = await read_to_end(reader)

        assert text == b"" or 400 <= int(text.split()[1]) < 500, text
        assert (await server.http.get("/api/v1/stats")).status_code == 200
        assert [type(verb) for verb in server.backend.seen] == [GetStats]


async def test_response_is_json_with_nosniff() -> None:
    async with scripted() as server:
        answer = await server.http.get("/api/v1/stats")

    assert json.loads(answer.content)
    assert answer.headers["x-content-type-options"] == "nosniff"
    assert "server" not in answer.headers and "date" in answer.headers


async def test_a_body_in_a_million_pieces_is_refused_after_some_thousand() -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        writer.write(request_bytes("POST", TASKS, b"", *CHUNKED) + chunk(b" ") * 100_000)
        answer = await read_response(reader)
        assert answer.status == 400
        assert b"chunks of 1 bytes; send larger ones" in answer.body


CHUNKED_SUBMIT = request_bytes("POST", TASKS, b"", *CHUNKED) + chunk(TASK)
UNUSUAL_SUBMITS = {
    "h2c offer": request_bytes("POST", TASKS, TASK, "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c"),
    "bare line feeds": request_bytes("POST", TASKS, TASK).replace(b"\r\n", b"\n"),
    "space after a value": request_bytes("POST", TASKS, TASK, "Content-Encoding: identity "),
    "chunked": CHUNKED_SUBMIT + chunk(b""),
    "trailer": CHUNKED_SUBMIT + b"0\r\nContent-Encoding: gzip\r\n\r\n",
}


@pytest.mark.parametrize("name", UNUSUAL_SUBMITS)
async def test_unusual_valid_request_is_served_and_keeps_the_connection(name: str) -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        for _ in range(2):
            writer.write(UNUSUAL_SUBMITS[name])
            assert (await read_response(reader)).status == 201


async def test_continue_is_sent_before_the_body_arrives() -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        writer.write(request_bytes("POST", TASKS, b"", "Expect: 100-continue", length=len(TASK)))
        assert (await read_response(reader)).status == 100
        writer.write(TASK)
        assert (await read_response(reader)).status == 201


async def test_pipelining_after_a_chunked_body_closes_after_the_first_response() -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        writer.write(UNUSUAL_SUBMITS["chunked"] + REQUESTS["get"])
        first = await read_response(reader)

        assert (first.status, first.headers["connection"]) == (201, "close")
        assert await read_to_end(reader) == b""
        assert [type(request) for request in server.backend.seen] == [Submit]


async def test_endless_trailer_is_rejected() -> None:
    async with scripted() as server:
        reader, writer = await server.dial()
        writer.write(CHUNKED_SUBMIT + b"0\r\nX-Filler: " + b"y" * 1_000_000)
        assert b"trailers are larger" in (await read_response(reader)).body
