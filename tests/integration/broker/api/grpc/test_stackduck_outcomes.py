"""CompleteJob and RetryJob: leader changes, permissions and call cleanup."""

import gc

import pytest

from tests.integration.broker.api.grpc.serving import Client, serving
from tests.integration.broker.api.grpc.stackduck_calls import complete, dequeue, enqueue, status_of
from tests.integration.broker.auth.keyring import key, keyring
from tq.broker.api.grpc import server
from tq.broker.auth.permissions import Permission
from tq.broker.backend import ReplyCallback
from tq.broker.service import Caller, Service
from tq.errors import BrokerUnavailable
from tq.messages import Request, Settle
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb


async def test_job_completed_while_another_node_becomes_leader_is_completed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    handle, refusals = Service.handle, [BrokerUnavailable("no leader")] * 2

    def without_leader(service: Service, caller: Caller, request: Request, answer: ReplyCallback) -> None:
        if isinstance(request, Settle) and refusals:
            answer(refusals.pop())
        else:
            handle(service, caller, request, answer)

    async with serving() as api:
        job_id = await enqueue(api)
        assert await dequeue(api) is not None
        monkeypatch.setattr(Service, "handle", without_leader)
        assert await complete(api, job_id)
        assert (refusals, await status_of(api, job_id)) == ([], "completed")


async def test_stackduck_calls_cannot_finish_tasks_in_other_queues() -> None:
    keys = keyring(
        key("worker", "worker", [Permission.WORK_TASKS]),
        key("shop", "shop", [Permission.SUBMIT_TASKS, Permission.READ_TASKS]),
    )
    async with serving(access=keys) as api:
        shop = Client(api.client.channel, "shop")
        task_id = await shop.submit(task_type="t")
        worker = Client(api.client.channel, "worker")
        for request in (duck.CompleteJobRequest(job_id=task_id), duck.RetryJobRequest(job_id=task_id)):
            assert not (await worker.duck(request)).success
        assert (await shop.status(task_id)).status == pb.TASK_STATUS_PENDING


async def test_finished_call_is_freed_without_the_garbage_collector(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call that lingered would count against its connection's stream limit."""
    monkeypatch.setattr(server, "STREAMS_PER_CONNECTION_MAX", 4)

    gc.disable()
    try:
        async with serving() as api:
            for _ in range(12):
                job_id = await enqueue(api)
                assert await dequeue(api) is not None
                assert await complete(api, job_id)
                assert await complete(api, job_id), "once more, by its id"
    finally:
        gc.enable()
