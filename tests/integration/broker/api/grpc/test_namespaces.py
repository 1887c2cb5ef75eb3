"""The metadata tq-namespace, on both runtimes. System tests cover isolation."""

import grpc
import pytest

from tests.integration.broker.api.grpc.serving import serving
from tests.support.samples import TASK
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub


@pytest.mark.parametrize("named", [None, "default"])
async def test_responses_errors_and_streams_repeat_a_named_namespace(named):
    async with serving() as api:
        api.client.headers = sent = (("tq-namespace", named),) if named else ()
        stub = TaskQueueStub(api.client.channel)
        stats = stub.GetStats(pb.GetStatsRequest(), metadata=sent)
        missing = stub.CancelTask(pb.CancelTaskRequest(task_id=TASK), metadata=sent)
        worker = await api.client.worker("other")
        updates, jobs = api.client.updates(await api.client.submit()), api.client.consume("job")

        assert (await stats.code(), await missing.code()) == (grpc.StatusCode.OK, grpc.StatusCode.NOT_FOUND)
        assert (await updates.read()).task_type == "echo"
        for call in (stats, missing, worker.call, updates, jobs):
            assert dict(tuple(await call.initial_metadata())).get("tq-namespace") == named


@pytest.mark.parametrize(
    ("names", "text"),
    [([""], "not a valid namespace name"), (["shop", "default"], "several"), (["shop"], "has no namespaces")],
)
async def test_unusable_metadata_never_means_default(names, text):
    async with serving() as api:
        api.client.headers = tuple(("tq-namespace", name) for name in names)
        with pytest.raises(grpc.aio.AioRpcError, match=text):
            await api.client.submit()
        with pytest.raises(grpc.aio.AioRpcError, match=text):
            await api.client.worker()
        assert api.engine.backend.depth == 0
