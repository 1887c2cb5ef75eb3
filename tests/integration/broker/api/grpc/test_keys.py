"""API keys over gRPC: `authorization: Bearer KEY` metadata on every call and stream."""

import asyncio
from typing import Any

import grpc
import pytest

from tests.integration.broker.api.grpc.serving import (
    STACKDUCK,
    TASK_QUEUE,
    Client,
    methods,
    refused,
    serving,
    trailing,
)
from tests.integration.broker.auth.keyring import key, keyring
from tests.support.waiting import DEADLINE_S
from tq.broker.admission.limits import Limits
from tq.broker.auth.permissions import Permission
from tq.broker.auth.rate_limit import RateLimiter
from tq.clock import ManualClock
from tq.errors import AuthenticationFailed
from tq.messages import Submit
from tq.model.ids import new_id
from tq.model.task import TaskSpec
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb
from tq.proto import workflows_pb2

SUBMIT, READ, CANCEL, WORK = (
    Permission.SUBMIT_TASKS,
    Permission.READ_TASKS,
    Permission.CANCEL_TASKS,
    Permission.WORK_TASKS,
)
ID = "018f0000-0000-7000-8000-000000000001"
NEEDED: dict[str, Permission] = {
    "SubmitTask": SUBMIT,
    "SubmitTasks": SUBMIT,
    "GetTaskStatus": READ,
    "CancelTask": CANCEL,
    "RetryTask": SUBMIT,
    "UpdateTask": SUBMIT,
    "ListTasks": READ,
    "GetStats": READ,
    "GetStack": READ,
    "ListLimits": READ,
    "SetLimit": Permission.ADMIN,
    "ReopenLimit": Permission.ADMIN,
    "StreamTaskUpdates": READ,
    "Work": WORK,
    "EnqueueJob": SUBMIT,
    "ConsumeJobs": WORK,
    "CompleteJob": WORK,
    "FailJob": WORK,
    "RetryJob": WORK,
    "DequeueJob": WORK,
    "DequeueRetriedJob": WORK,
}
"""The permission that each method of both services requires."""
TASK = pb.TaskSpec(task_type="echo")
REQUESTS: dict[str, Any] = {
    "SubmitTask": pb.SubmitTaskRequest(task=TASK),
    "SubmitTasks": pb.SubmitTasksRequest(tasks=[TASK]),
    "GetTaskStatus": pb.GetTaskStatusRequest(task_id=ID),
    "GetStack": pb.GetStackRequest(task_id=ID),
    "CancelTask": pb.CancelTaskRequest(task_id=ID),
    "StreamTaskUpdates": pb.StreamTaskUpdatesRequest(task_id=ID),
    "ReopenLimit": pb.ReopenLimitRequest(name="vendor"),
    "SetLimit": pb.LimitOverride(scope="queue", name="mail"),
    "EnqueueJob": duck.EnqueueJobRequest(payload="1"),
    "ConsumeJobs": duck.ConsumeJobsRequest(job_types=["a"]),
}
"""Requests valid enough to reach the permission check. Other methods accept an empty one."""


async def outcome_of(client: Client, service: str, method: str) -> grpc.StatusCode:
    """The status of one call; OK when a stream has begun."""
    if method == "Work":
        worker = client.work()
        try:
            await worker.register("echo", capacity=1)
        except EOFError, grpc.aio.AioRpcError:
            return await worker.read_to_end()
        return grpc.StatusCode.OK
    request = REQUESTS[method].SerializeToString() if method in REQUESTS else b""
    path = f"/{service}/{method}"
    try:
        if method == "ConsumeJobs":
            call = client.channel.unary_stream(path)(request, metadata=client.metadata, timeout=DEADLINE_S)
            await call.read()
            call.cancel()  # This stream never ends on its own.
        else:
            await client.raw(service, method, request)
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


@pytest.mark.parametrize(
    ("service", "method", "request_"),
    [
        (TASK_QUEUE, "GetTaskStatus", pb.GetTaskStatusRequest(task_id="x", wait_seconds=-1)),
        (TASK_QUEUE, "ListTasks", pb.ListTasksRequest(limit=5_000, cursor="x")),
        (TASK_QUEUE, "SubmitTask", pb.SubmitTaskRequest()),
        (TASK_QUEUE, "CancelTask", pb.CancelTaskRequest(task_id="x")),
        (TASK_QUEUE, "StreamTaskUpdates", pb.StreamTaskUpdatesRequest(task_id="x")),
        (STACKDUCK, "EnqueueJob", duck.EnqueueJobRequest(payload="{")),
        (STACKDUCK, "ConsumeJobs", duck.ConsumeJobsRequest()),
    ],
    ids=lambda value: value if isinstance(value, str) and "." not in value else None,
)
async def test_unauthenticated_client_gets_no_validation_errors(
    service: str, method: str, request_: Any
) -> None:
    async with serving(access=keyring(key("k", READ))) as api:
        error = await refused(api.client.raw(service, method, request_.SerializeToString()))

        assert error.code() == grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize(
    "method", ["SubmitTask", "SubmitTasks", "GetTaskStatus", "CancelTask", "ListTasks", "StreamTaskUpdates"]
)
async def test_malformed_request_is_authorized_and_rate_limited_before_validation(method: str) -> None:
    access = keyring(key("ci", "secret", (NEEDED[method],), rate=2), key("w", "worker", (WORK,)))
    async with serving(access=access, rates=RateLimiter(ManualClock().monotonic_ms)) as api:
        codes = []
        for token in ("", "worker", "secret", "secret", "secret"):
            error = await refused(api.connect(token).raw(TASK_QUEUE, method, b"\xff"))
            codes.append(error.code().name)

    expected = ["UNAUTHENTICATED", "PERMISSION_DENIED", "INVALID_ARGUMENT", "INVALID_ARGUMENT"]
    assert codes == [*expected, "RESOURCE_EXHAUSTED"]


@pytest.mark.parametrize(
    ("method", "permission"),
    [
        ("SubmitWorkflow", SUBMIT),
        ("GetWorkflow", READ),
        ("ListSteps", READ),
        ("SendSignal", SUBMIT),
        ("Ask", SUBMIT),
        ("ListPublished", READ),
        ("ReadPublished", READ),
    ],
)
async def test_malformed_workflow_request_is_authorized_and_rate_limited(method, permission):
    access = keyring(key("ci", "secret", (permission,), rate=1), key("w", "worker", (WORK,)))
    async with serving(access=access, rates=RateLimiter(ManualClock().monotonic_ms)) as api:
        codes = [
            (await refused(api.connect(token).raw("taskqueue.v1.Workflows", method, b"\xff"))).code().name
            for token in ("", "worker", "secret", "secret")
        ]

    assert codes == ["UNAUTHENTICATED", "PERMISSION_DENIED", "INVALID_ARGUMENT", "RESOURCE_EXHAUSTED"]


def test_every_method_has_its_permission() -> None:
    assert {method for _, method in methods()} == set(NEEDED)


@pytest.mark.parametrize(("service", "method"), methods(), ids=[name for _, name in methods()])
async def test_method_requires_exactly_its_permission(service: str, method: str) -> None:
    tokens = {permission: f"{permission}-key" for permission in (SUBMIT, READ, CANCEL, WORK)}
    access = keyring(*(key(token, token, (permission,)) for permission, token in tokens.items()))
    async with serving(access=access) as api:
        await api.engine.call(Submit((TaskSpec(new_id(), "a", b"[1]", queue="stackduck"),)))
        allowed = []
        for permission, token in tokens.items():
            code = await outcome_of(api.connect(token), service, method)
            if code != grpc.StatusCode.PERMISSION_DENIED:
                allowed.append(permission)

        assert allowed == [permission for permission in tokens if permission == NEEDED[method]]
        for wrong in ("", "nobody's key"):
            code = await outcome_of(api.connect(wrong), service, method)
            assert code == grpc.StatusCode.UNAUTHENTICATED, wrong


@pytest.mark.parametrize(
    ("service", "method"), [each for each in methods() if each[1] != "Work"], ids=lambda name: str(name)
)
async def test_unauthenticated_call_is_refused_before_its_request_arrives(service: str, method: str) -> None:
    """Once a read starts, gRPC core buffers the whole message, which can be large."""

    async with serving(access=keyring(key("ci", "secret")), limits=Limits(idle_ms=400)) as api:
        raw = api.raw()
        for headers in ((), ((b"authorization", b"Bearer wrong"),)):
            end = await asyncio.to_thread(raw.end_of, raw.begin(f"/{service}/{method}", *headers))
            assert AuthenticationFailed.code.encode() in end


async def test_large_request_with_a_wrong_key_is_unauthenticated() -> None:
    async with serving(access=keyring(key("ci", "secret"))) as api:
        error = await refused(api.connect("wrong").submit(payload=b"x" * 5_000_000))

        assert error.code() == grpc.StatusCode.UNAUTHENTICATED
        assert await api.connect("secret").submit(payload=b"x" * 5_000_000)


async def test_health_check_needs_no_key() -> None:
    async with serving(access=keyring()) as api:
        assert await api.client.raw("grpc.health.v1.Health", "Check", b"") == b"\x08\x01"


async def test_only_the_bearer_scheme_is_accepted() -> None:
    async with serving(access=keyring(key("ci", "secret"))) as api:
        client = api.connect()
        for value, code in (("Basic secret", grpc.StatusCode.UNAUTHENTICATED), ("bearer secret", None)):
            call = client.channel.unary_unary("/taskqueue.v1.TaskQueue/GetStats")
            try:
                await call(b"", metadata=(("authorization", value),))
            except grpc.aio.AioRpcError as error:
                assert error.code() == code
                assert "Authorization: Bearer KEY" in str(error.details())
            else:
                assert code is None


async def test_streams_end_when_their_key_is_revoked() -> None:
    access = keyring(key("ci", "secret"))
    async with serving(access=access) as api:
        client = api.connect("secret")
        worker = await client.worker("echo")
        updates = client.updates(await client.submit(task_type="other"))
        await updates.read()
        access.replace([])

        assert await worker.read_to_end() == grpc.StatusCode.UNAUTHENTICATED
        assert (await refused(updates.read())).code() == grpc.StatusCode.UNAUTHENTICATED


async def test_rate_limited_call_gets_a_retry_delay() -> None:
    clock = ManualClock()
    access = keyring(key("ci", "secret", rate=2.0), clock=clock)
    async with serving(access=access, rates=RateLimiter(clock.monotonic_ms)) as api:
        client = api.connect("secret")
        await client.submit()
        await client.submit()
        error = await refused(client.submit())
        trailers = trailing(error)

        assert error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert trailers["tq-code"] == "RATE_LIMIT_EXCEEDED"
        assert 0 < int(trailers["tq-retry-after-ms"]) <= 1_000
        clock.advance(1_000)
        assert await client.submit()


async def test_rate_limited_stackduck_enqueue_returns_success_false() -> None:
    clock = ManualClock()
    access = keyring(key("ci", "secret", rate=1.0), clock=clock)
    async with serving(access=access, rates=RateLimiter(clock.monotonic_ms)) as api:
        client = api.connect("secret")
        answers = [await client.ask(duck.EnqueueJobRequest(payload="1"), STACKDUCK) for _ in range(2)]

        assert [answer.success for answer in answers] == [True, False]


async def test_wait_and_update_stream_each_count_as_one_request() -> None:
    access = keyring(key("ci", "secret", rate=2.0), key("ops", "other", rate=100.0))
    async with serving(access=access, rates=RateLimiter(ManualClock().monotonic_ms)) as api:
        limited, other = api.connect("secret"), api.connect("other")
        task_id = await other.submit()
        updates = limited.updates(task_id)
        await updates.read()
        await other.ask(pb.CancelTaskRequest(task_id=task_id))
        wait = pb.GetTaskStatusRequest(task_id=task_id, wait_seconds=5)

        assert (await updates.read()).status == pb.TASK_STATUS_CANCELLED
        assert (await limited.ask(wait)).status == pb.TASK_STATUS_CANCELLED
        assert (await refused(limited.ask(wait))).code() == grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize(
    ("permissions", "code"),
    [((SUBMIT,), "PERMISSION_DENIED"), ((READ,), "PERMISSION_DENIED"), ((SUBMIT, READ), "NOT_FOUND")],
)
async def test_asking_needs_both_permissions_before_anything_is_sent(permissions, code):
    request = workflows_pb2.AskRequest(task_id=ID, name="add").SerializeToString()
    async with serving(access=keyring(key("ci", "secret", permissions))) as api:
        error = await refused(api.connect("secret").raw("taskqueue.v1.Workflows", "Ask", request))

    assert error.code().name == code
