"""Arbitrary input to any method returns a status and leaves the server working."""

import asyncio
from contextlib import suppress
from typing import Any

import grpc
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.integration.broker.api.grpc.serving import Serving, methods, serving
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb

SENT_PER_EXAMPLE = 20
METHODS = methods()
ALLOWED = {
    grpc.StatusCode.OK,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
}
"""Statuses that bad input may cause. INTERNAL, UNKNOWN or UNAVAILABLE would be a server bug."""
CALL_S = 0.5


def varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes((*out, number))


def fields(depth: int) -> st.SearchStrategy[bytes]:
    """Well-formed protobuf messages with random values in low-numbered fields."""
    inside = st.binary(max_size=40) | st.text(max_size=40).map(str.encode)
    if depth:
        inside = inside | fields(depth - 1)
    numbers = st.tuples(st.integers(1, 30), st.integers(0, 2**64 - 1)).map(
        lambda pair: varint(pair[0] << 3) + varint(pair[1])
    )
    texts = st.tuples(st.integers(1, 30), inside).map(
        lambda pair: varint(pair[0] << 3 | 2) + varint(len(pair[1])) + pair[1]
    )
    doubles = st.tuples(st.integers(1, 30), st.binary(min_size=8, max_size=8)).map(
        lambda pair: varint(pair[0] << 3 | 1) + pair[1]
    )
    return st.lists(numbers | texts | doubles, max_size=6).map(b"".join)


MESSAGES = st.binary(max_size=200) | fields(2)


async def status_of(api: Serving, service: str, method: str, data: bytes) -> grpc.StatusCode:
    try:
        call: Any = api.client.channel.unary_unary(f"/{service}/{method}")(data, timeout=CALL_S)
        await call
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


@pytest.mark.parametrize(("service", "method"), METHODS, ids=[name for _, name in METHODS])
@settings(max_examples=4)
@given(data=st.lists(MESSAGES, min_size=SENT_PER_EXAMPLE, max_size=SENT_PER_EXAMPLE))
async def test_any_bytes_are_answered_and_break_nothing(service: str, method: str, data: list[bytes]) -> None:
    async with serving() as api:
        codes = await asyncio.gather(*(status_of(api, service, method, each) for each in data))

        # The client library reports INTERNAL when a streaming method is called as unary.
        extra = (
            {grpc.StatusCode.INTERNAL} if method in ("ConsumeJobs", "Work", "StreamTaskUpdates") else set()
        )
        assert set(codes) <= ALLOWED | extra
        assert api.counters.rejections["INTERNAL"] == 0
        assert await api.client.submit()


@settings(max_examples=10)
@given(requests=st.lists(MESSAGES, max_size=SENT_PER_EXAMPLE))
async def test_any_requests_of_a_worker_break_nothing(requests: list[bytes]) -> None:
    async with serving() as api:
        call = api.client.channel.stream_stream("/taskqueue.v1.TaskQueue/Work")()
        register = pb.Register(session_id=f"{1:032x}", worker_id="w", task_types=["echo"], capacity=1)
        await call.write(pb.WorkRequest(register=register).SerializeToString())
        # A malformed message ends the stream, so later reads and writes raise.
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            for data in requests:
                await call.write(data)
            await call.done_writing()
            while await call.read() is not grpc.aio.EOF:
                continue

        # The client reports a write to a closed stream as INTERNAL. The server's count is checked below.
        assert await call.code() in ALLOWED | {grpc.StatusCode.INTERNAL}
        assert api.counters.rejections["INTERNAL"] == 0
        assert (await api.client.ask(enqueue_request("1"), "stackduck.StackDuckService")).success


def enqueue_request(payload: str) -> duck.EnqueueJobRequest:
    return duck.EnqueueJobRequest(job_type="a", payload=payload)
