"""Every API copies a request's trace context into the tasks it submits."""

from pathlib import Path

import pytest

from tests.integration.broker.api.grpc.serving import Client
from tests.integration.broker.api.grpc.serving import serving as serving_grpc
from tests.integration.broker.api.rest.serving import running
from tests.support.traces import PARENT
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb

OWN = "00-11111111111111111111111111111111-2222222222222222-00"
STATE = "a=1"


@pytest.fixture
def loop_kind():
    return "grpc"


@pytest.mark.parametrize(
    ("headers", "metadata", "expected"),
    [
        ({"traceparent": PARENT}, {}, {"traceparent": PARENT}),
        (
            {"traceparent": PARENT, "tracestate": STATE},
            {"user": "7"},
            {"user": "7", "traceparent": PARENT, "tracestate": STATE},
        ),
        ({"traceparent": PARENT}, {"traceparent": OWN}, {"traceparent": OWN}),
        ({"traceparent": "garbage", "tracestate": STATE}, {}, {}),
        ({}, {}, {}),
    ],
    ids=["alone", "beside-metadata", "own-trace", "garbage", "none"],
)
async def test_rest_takes_the_headers(
    tmp_path: Path, headers: dict[str, str], metadata: dict[str, str], expected: dict[str, str]
) -> None:
    async with running(tmp_path) as broker:
        body = {"task_type": "t", "metadata": metadata}
        one = await broker.http.post("/api/v1/tasks", json=body, headers=headers)
        many = await broker.http.post("/api/v1/tasks/batch", json={"tasks": [body]}, headers=headers)
        for task_id in (one.json()["task_id"], many.json()["task_ids"][0]):
            task = (await broker.http.get(f"/api/v1/tasks/{task_id}")).json()
            assert task["metadata"] == expected
        delivered = await broker.work()
        assert delivered.tasks[0].metadata == expected


async def test_stackduck_takes_the_metadata_of_the_call() -> None:
    async with serving_grpc() as broker:
        client = Client(broker.client.channel, headers=(("traceparent", PARENT),))
        job = await client.duck(duck.EnqueueJobRequest(job_type="mail", payload="{}"))
        assert (await broker.client.status(job.job_id)).metadata["traceparent"] == PARENT


async def test_grpc_takes_the_metadata_of_the_call() -> None:
    async with serving_grpc() as broker:
        headers = (("traceparent", PARENT), ("tracestate", STATE))
        task = pb.TaskSpec(task_type="echo", metadata={"user": "7"})
        await Client(broker.client.channel, headers=headers).ask(pb.SubmitTaskRequest(task=task))
        worker = await broker.client.worker("echo")
        delivery = await worker.delivery()
        assert dict(delivery.metadata) == {"user": "7", "traceparent": PARENT, "tracestate": STATE}
