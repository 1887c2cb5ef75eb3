"""How the gRPC server accepts and finishes calls."""

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest

from tests.integration.broker.api.grpc.serving import TASK_QUEUE, NoVerdict, refused, serving, trailing
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.api.grpc import server
from tq.broker.api.grpc.runtime.cygrpc import ACCEPT_SLOTS
from tq.broker.auth.permissions import AuthCallback, OpenAccess
from tq.errors import AuthenticationFailed, RateLimited, Unsupported
from tq.messages import Submit
from tq.proto import taskqueue_pb2 as pb

TASK = pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="t"))


class RejectAll(OpenAccess):
    """Authentication that rejects every key."""

    is_open = False

    def authenticate(self, token: str, verdict: AuthCallback, address: str = "") -> None:
        verdict(AuthenticationFailed())


async def test_concurrent_submits_share_log_entries() -> None:
    async with serving() as api:
        await api.client.submit()
        before = api.engine.log.last_index
        api.engine.log.holds = True
        calls = [asyncio.ensure_future(api.client.ask(TASK)) for _ in range(100)]
        await async_wait_until(lambda: api.counters.requests[Submit] == 101)
        api.engine.log.holds = False
        api.engine.log.commit_held()
        await asyncio.gather(*calls)

        assert api.engine.log.last_index - before < 50


async def test_submit_abandoned_in_flight_leaks_no_call() -> None:
    async with serving() as api:
        await api.client.submit()
        api.engine.log.holds = True
        # On a busy machine the deadline may pass before the call arrives.
        while api.counters.requests[Submit] < 2:
            left = await refused(api.client.ask(TASK, timeout=0.2))
            assert left.code() == grpc.StatusCode.DEADLINE_EXCEEDED

        await async_wait_until(lambda: api.server.calls_count == 0)
        api.engine.log.holds = False
        api.engine.log.commit_held()
        assert await api.client.submit()


async def test_slow_calls_do_not_block_new_ones() -> None:
    async with serving() as api:
        api.engine.log.holds = True
        count = 3 * ACCEPT_SLOTS
        calls = [asyncio.ensure_future(api.client.ask(TASK)) for _ in range(count)]
        await async_wait_until(lambda: api.counters.requests[Submit] == count)
        api.engine.log.holds = False
        api.engine.log.commit_held()

        assert len(await asyncio.gather(*calls)) == count


async def test_server_closes_while_a_key_is_being_checked() -> None:
    async with serving(access=NoVerdict()) as api:
        waiting = asyncio.ensure_future(refused(api.client.ask(TASK)))
        await async_wait_until(lambda: api.server.calls_count == 1)
        async with asyncio.timeout(DEADLINE_S):
            await api.server.close(0)

        assert (await waiting).code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


async def test_call_over_the_limit_is_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CALLS_MAX", 2)

    async with serving() as api:
        api.engine.log.holds = True
        held = [asyncio.ensure_future(api.client.ask(TASK)) for _ in range(2)]
        await async_wait_until(lambda: api.server.calls_count == 2)
        error = await refused(api.client.ask(TASK))
        api.engine.log.holds = False
        api.engine.log.commit_held()
        await asyncio.gather(*held)

        assert error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert trailing(error)["tq-code"] == RateLimited.code
        assert await api.client.submit()


@pytest.mark.parametrize(
    "path",
    ["/no.Such/Method", f"/{TASK_QUEUE}/NoSuch", "/grpc.health.v1.Health/List"],
    ids=["service", "method", "a method that generated code leaves to be written"],
)
async def test_unknown_method_is_unimplemented(path: str) -> None:
    async with serving() as api:
        error = await refused(api.client.channel.unary_unary(path)(b"", timeout=DEADLINE_S))

        assert (error.code(), trailing(error)["tq-code"]) == (
            grpc.StatusCode.UNIMPLEMENTED,
            Unsupported.code,
        )


@pytest.mark.parametrize("method", ["SubmitTask", "GetTaskStatus", "StreamTaskUpdates"])
async def test_call_without_a_request_is_an_invalid_argument(method: str) -> None:
    async def nothing() -> AsyncIterator[bytes]:
        for message in ():
            yield message

    async with serving() as api:
        call = api.client.channel.stream_unary(f"/{TASK_QUEUE}/{method}")
        error = await refused(call(nothing(), timeout=DEADLINE_S))

        assert (error.code(), error.details()) == (
            grpc.StatusCode.INVALID_ARGUMENT,
            "there was no request",
        )


async def test_unauthenticated_worker_that_keeps_writing_gets_the_real_status() -> None:
    """grpcio's client reports a write to a closed stream as an internal error."""

    async with serving(access=RejectAll()) as api:
        for _ in range(5):
            call = api.client.channel.stream_stream(f"/{TASK_QUEUE}/Work")(timeout=DEADLINE_S)
            await call.write(pb.WorkRequest(request_id=1, deregister=True).SerializeToString())

            assert await call.code() == grpc.StatusCode.UNAUTHENTICATED
