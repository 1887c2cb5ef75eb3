"""StackDuck's calls ask for keys like all others, though StackDuck has none."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from tests.integration.broker.auth.api_clients import Recorder, server_parts
from tests.integration.broker.auth.keyring import key, keyring
from tests.support.samples import TASK_ID
from tq.broker.api.grpc.server import GrpcServer
from tq.broker.auth.permissions import Permission
from tq.broker.stackduck.grpc.dead_letters import DeadLetters
from tq.broker.stackduck.grpc.servicer import StackDuck
from tq.model import ids
from tq.proto import stackduck_dead_letters_pb2 as dead
from tq.proto import stackduck_pb2 as pb
from tq.proto.stackduck_dead_letters_pb2_grpc import DeadLetterServiceStub
from tq.proto.stackduck_pb2_grpc import StackDuckServiceStub

JOB = ids.to_text(TASK_ID)
CALLS: dict[str, tuple[object, Permission]] = {
    "EnqueueJob": (pb.EnqueueJobRequest(job_type="t", payload="{}"), Permission.SUBMIT_TASKS),
    "ConsumeJobs": (pb.ConsumeJobsRequest(worker_id="w", job_types=["t"]), Permission.WORK_TASKS),
    "CompleteJob": (pb.CompleteJobRequest(job_id=JOB), Permission.WORK_TASKS),
    "FailJob": (pb.FailJobRequest(job_id=JOB), Permission.WORK_TASKS),
    "RetryJob": (pb.RetryJobRequest(job_id=JOB), Permission.WORK_TASKS),
    "DequeueJob": (pb.DequeueJobRequest(queue_name="t", worker_id="w"), Permission.WORK_TASKS),
    "DequeueRetriedJob": (pb.DequeueRetriedJobRequest(), Permission.WORK_TASKS),
    "PollDeadLetters": (dead.PollDeadLettersRequest(job_types=["t"]), Permission.WORK_TASKS),
    "StreamDeadLetters": (dead.StreamDeadLettersRequest(job_types=["t"]), Permission.WORK_TASKS),
    "MarkDeadLetterHandled": (dead.MarkDeadLetterHandledRequest(job_id=JOB), Permission.WORK_TASKS),
}
"""call -> a request, the permission it takes"""
REFUSALS = ("AUTHENTICATION_FAILED", "PERMISSION_DENIED")


def test_every_call_of_the_service_is_here() -> None:
    services = [*pb.DESCRIPTOR.services_by_name.values(), *dead.DESCRIPTOR.services_by_name.values()]

    assert {method.name for service in services for method in service.methods} == CALLS.keys()


@pytest.mark.parametrize("name", CALLS)
async def test_a_call_takes_its_permission_and_all_others_do_not_open_it(name: str) -> None:
    message, needed = CALLS[name]
    recorder = Recorder()
    keys: dict[str, list[Permission]] = {
        "others": [each for each in Permission if each not in (needed, Permission.ADMIN)],
        "worker": [needed],
        "admin": [Permission.ADMIN],
    }
    async with opened(recorder, keys) as stub:
        assert await code_of(stub, name, message, None) == "AUTHENTICATION_FAILED"
        assert await code_of(stub, name, message, "not-a-key") == "AUTHENTICATION_FAILED"
        assert await code_of(stub, name, message, "others") == "PERMISSION_DENIED"
        assert recorder.seen == []
        assert await code_of(stub, name, message, "worker") not in REFUSALS
        assert await code_of(stub, name, message, "admin") not in REFUSALS


@asynccontextmanager
async def opened(recorder: Recorder, keys: dict[str, list[Permission]]) -> AsyncIterator[Any]:
    """The service over a recorder. keys: token -> its permissions."""
    parts = server_parts(keyring(*(key(token, token, held) for token, held in keys.items())), recorder)
    server = GrpcServer(parts.service, parts.admission, parts.counters, additions=(StackDuck, DeadLetters))
    host, port = await server.open("127.0.0.1", 0)
    try:
        async with grpc.aio.insecure_channel(f"{host}:{port}") as channel:
            stubs = StackDuckServiceStub(channel), DeadLetterServiceStub(channel)  # type: ignore[no-untyped-call]
            yield SimpleNamespace(**vars(stubs[0]), **vars(stubs[1]))
    finally:
        server.stop_accepting()
        await server.close(0)


async def code_of(stub: Any, name: str, message: object, token: str | None) -> str:
    """The code of the error, or an empty text."""
    metadata = () if token is None else (("authorization", f"Bearer {token}"),)
    call = getattr(stub, name)(message, metadata=metadata)
    try:
        if name in ("ConsumeJobs", "StreamDeadLetters"):
            await call.read()
        else:
            await call
    except grpc.aio.AioRpcError as error:
        found: dict[Any, Any] = dict(error.trailing_metadata() or ())
        return str(found.get("tq-code", ""))
    return ""
