"""Clients that cancel early, send incomplete or malformed requests, or do not read."""

import asyncio
import json
import threading
from collections.abc import Iterator
from io import StringIO

import grpc
import pytest
from grpc_health.v1 import health_pb2

from tests.integration.broker.api.grpc.serving import (
    STACKDUCK,
    TASK_QUEUE,
    Client,
    NoVerdict,
    refused,
    serving,
    trailing,
)
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.admission.limits import Limits
from tq.broker.api.grpc import acceptor, server
from tq.broker.api.grpc.runtime import completion_queue, response_limit
from tq.errors import BadRequest, BrokerUnavailable, RateLimited
from tq.messages import Submit
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb

CHECK, WATCH = "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"
REFLECTION = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
SUBMIT, STATUS, WORK = (f"/{TASK_QUEUE}/{name}" for name in ("SubmitTask", "GetTaskStatus", "Work"))
TASK = pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="t")).SerializeToString()
ID = "018f0000-0000-7000-8000-000000000001"
MALFORMED = b"\xff\xff\xff"
CONCURRENT_CALLS = 100
"""More than the loop handles in a few iterations, fewer than the server's pending accepts."""
IDLE_MS = 400


@pytest.fixture
def log() -> Iterator[StringIO]:
    with logged("warning") as kept:
        yield kept.stream


def watch(client: Client) -> grpc.aio.UnaryStreamCall[bytes, bytes]:
    return client.channel.unary_stream(WATCH)(b"", timeout=DEADLINE_S)


# Cancellation


@pytest.mark.parametrize(
    ("path", "message"),
    [
        (STATUS, pb.GetTaskStatusRequest(task_id=ID, wait_seconds=30)),
        (f"/{TASK_QUEUE}/StreamTaskUpdates", pb.StreamTaskUpdatesRequest(task_id=ID)),
        (f"/{STACKDUCK}/ConsumeJobs", duck.ConsumeJobsRequest(job_types=["a"])),
        (SUBMIT, pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="t"))),
        (WATCH, health_pb2.HealthCheckRequest()),
    ],
    ids=["GetTaskStatus", "StreamTaskUpdates", "ConsumeJobs", "SubmitTask", "Watch"],
)
async def test_call_cancelled_with_its_request_is_not_leaked(
    path: str, message: pb.GetTaskStatusRequest
) -> None:
    async with serving() as api:
        raw = api.raw()
        stream = raw.begin(path)
        await async_wait_until(lambda: api.server.calls_count == 1)
        # The loop sees the request and the cancellation in the same iteration.
        raw.send_message(stream, message.SerializeToString())
        raw.settled()
        raw.cancel(stream)
        raw.settled()

        await async_wait_until(lambda: api.server.calls_count == 0)
        assert api.server.open_stream_count == 0


async def test_work_stream_cancelled_at_once_is_not_leaked() -> None:
    async with serving() as api:
        raw = api.raw()
        for _ in range(20):
            raw.cancel(raw.begin(WORK))
        raw.settled()
        assert await api.client.submit()

        await async_wait_until(lambda: api.server.calls_count == 0)


# Incomplete requests


async def test_call_without_a_request_times_out() -> None:
    async with serving(limits=Limits(idle_ms=60)) as api:
        raw = api.raw()
        end = await asyncio.to_thread(raw.end_of, raw.begin(SUBMIT))

        assert BadRequest.code.encode() in end
        assert b"did not arrive" in end
        await async_wait_until(lambda: api.server.calls_count == 0)


async def test_idle_work_stream_does_not_time_out() -> None:
    async with serving(limits=Limits(idle_ms=60)) as api:
        worker = api.client.work()
        half = api.raw()
        await asyncio.to_thread(half.end_of, half.begin(SUBMIT))

        assert (await worker.register("echo", capacity=1)).registered.grace_seconds > 0


async def test_request_that_arrived_during_a_broker_stall_does_not_time_out() -> None:
    async with serving(limits=Limits(idle_ms=IDLE_MS)) as api:
        raw = api.raw()
        stream = raw.begin(SUBMIT)
        await async_wait_until(lambda: api.server.calls_count == 1)
        await async_wait_until(lambda: api.server._acceptors[0]._stalled)
        # Send the request while the loop is blocked for longer than the idle timeout.
        raw.send_message(stream, TASK)
        raw.settled()
        threading.Event().wait(2 * IDLE_MS / 1000)

        assert BadRequest.code.encode() not in await asyncio.to_thread(raw.end_of, stream)


async def test_full_server_evicts_calls_without_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CALLS_MAX", 2)

    async with serving() as api:
        raw = api.raw()
        first, _ = raw.begin(SUBMIT), raw.begin(SUBMIT)
        await async_wait_until(lambda: api.server.calls_count == 2)

        assert await api.client.submit()
        assert RateLimited.code.encode() in await asyncio.to_thread(raw.end_of, first)


async def test_little_of_a_message_is_buffered_during_authentication() -> None:
    async with serving(access=NoVerdict()) as api:
        raw = api.raw()
        took = await asyncio.to_thread(lambda: raw.fill_window(raw.begin(SUBMIT), 10_000_000))

        assert took <= 2 * server.LOOKAHEAD_BYTES


async def test_slow_requests_over_the_limit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "SLOW_MAX", 1)

    async with serving(limits=Limits(unread_ms=60)) as api:
        raw = api.raw()
        anonymous, first, second = (raw.begin(path) for path in (CHECK, SUBMIT, SUBMIT))
        ends = await asyncio.to_thread(lambda: [raw.end_of(stream) for stream in (second, anonymous)])
        assert all(BrokerUnavailable.code.encode() in end for end in ends)

        # The oldest call survives. Calls that need no key are evicted first.
        raw.send_message(first, TASK)
        assert b"grpc-status\x010" in await asyncio.to_thread(raw.end_of, first)


# Clients that do not read


async def test_stalled_health_watcher_does_not_block_others() -> None:
    async with serving() as api:
        raw = api.raw(window=0)
        raw.call(WATCH, b"")
        await async_wait_until(lambda: api.server.open_stream_count == 1)
        reading = watch(api.client)
        first = await reading.read()
        api.server.stop_accepting()
        second = await reading.read()

        seen = [health_pb2.HealthCheckResponse.FromString(each).status for each in (first, second)]
        assert seen == [
            health_pb2.HealthCheckResponse.SERVING,
            health_pb2.HealthCheckResponse.NOT_SERVING,
        ]


async def test_unread_large_responses_are_bounded_per_connection() -> None:
    async with serving(limits=Limits(out_max_bytes=3_500_000)) as api:
        task_id = await api.client.submit(payload=b"x" * 1_000_000)
        request = pb.GetTaskStatusRequest(task_id=task_id, with_payload=True).SerializeToString()
        raw = api.raw(window=0)
        for _ in range(3):
            raw.call(STATUS, request)
        await async_wait_until(lambda: api.server.calls_count == 3)
        end = await asyncio.to_thread(raw.end_of, raw.call(STATUS, request))

        assert RateLimited.code.encode() in end
        assert len((await api.client.status(task_id, with_payload=True)).payload) == 1_000_000
        raw.close()
        await async_wait_until(lambda: api.server.calls_count == 0)
        assert api.server.unread_bytes == 0


async def test_unread_response_times_out(log: StringIO) -> None:
    async with serving(limits=Limits(unread_ms=60)) as api:
        task_id = await api.client.submit(payload=b"x" * 1_000_000)
        request = pb.GetTaskStatusRequest(task_id=task_id, with_payload=True).SerializeToString()
        raw = api.raw(window=0)
        raw.call(STATUS, request)
        await async_wait_until(lambda: api.counters.rejections[BrokerUnavailable.code])

        await async_wait_until(lambda: api.server.calls_count == 0)
        assert api.server.unread_bytes == 0
    assert [json.loads(line)["event"] for line in log.getvalue().splitlines()] == ["stream_cut"]


# Malformed messages


@pytest.mark.parametrize("path", [CHECK, WATCH, REFLECTION])
async def test_malformed_message_is_a_client_error_and_logs_no_warning(path: str, log: StringIO) -> None:
    async with serving() as api:
        error = await refused(api.client.channel.stream_stream(path)(iter([MALFORMED])).read())

        assert (error.code(), trailing(error)["tq-code"]) == (
            grpc.StatusCode.INVALID_ARGUMENT,
            BadRequest.code,
        )
    assert log.getvalue() == ""


async def test_key_with_invalid_utf8_is_not_logged(log: StringIO) -> None:
    async with serving() as api:
        raw = api.raw()
        stream = raw.call(SUBMIT, TASK, (b"authorization", b"Bearer geheim\xff"))
        await asyncio.to_thread(raw.end_of, stream)
    assert "geheim" not in log.getvalue()


# Shutdown and anonymous streams


async def test_call_during_shutdown_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completion_queue, "EVENTS_PER_TURN_MAX", 4)

    async with serving() as api:
        raw = api.raw()
        streams = [raw.call(SUBMIT, TASK) for _ in range(CONCURRENT_CALLS)]
        raw.settled()
        # gRPC core has every call, but the loop sees some only after shutdown has begun.
        reading = asyncio.to_thread(lambda: [raw.end_of(stream) for stream in streams])
        ends, _ = await asyncio.gather(reading, api.server.close(5_000))

        late = [end for end in ends if BrokerUnavailable.code.encode() in end]
        assert all(b"grpc-status\x010" in end for end in ends if end not in late)
        assert late
        assert api.counters.requests[Submit] == CONCURRENT_CALLS - len(late)


@pytest.mark.parametrize("path", [WATCH, REFLECTION])
async def test_shutdown_does_not_wait_for_anonymous_streams(path: str) -> None:
    async with serving() as api:
        call = api.client.channel.stream_stream(path)()
        await call.write(b"")
        await call.read()
        async with asyncio.timeout(DEADLINE_S):
            await api.server.close(300_000)
        error = await refused(call.read())

        assert (error.code(), trailing(error)["tq-code"]) == (
            grpc.StatusCode.UNAVAILABLE,
            BrokerUnavailable.code,
        )


async def test_anonymous_streams_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "HEALTH_WATCHES_MAX", 2)

    async with serving() as api:
        held = [watch(api.client) for _ in range(2)]
        for each in held:
            await each.read()
        error = await refused(watch(api.client).read())
        held[0].cancel()
        await async_wait_until(lambda: api.server.open_stream_count == 1)

        assert (error.code(), trailing(error)["tq-code"]) == (
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            RateLimited.code,
        )
        assert await watch(api.client).read()


async def test_reflection_streams_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "REFLECTION_STREAMS_MAX", 1)

    async with serving() as api:
        first = api.client.channel.stream_stream(REFLECTION)()
        await first.write(b"")
        await first.read()
        second = api.client.channel.stream_stream(REFLECTION)()

        assert (await refused(second.read())).code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await watch(api.client).read()


def test_small_responses_cannot_exceed_the_connection_buffer_limit() -> None:
    small_bytes = response_limit.LARGE_BYTES * server.STREAMS_PER_CONNECTION_MAX

    assert small_bytes <= Limits().out_max_bytes
