"""Shorthands for StackDuck's unary calls."""

from typing import Any

from tests.integration.broker.api.grpc.serving import Serving
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb

NOW_S = 1_700_000_000
"""The broker clock's initial time."""
UNKNOWN = "018f0000-0000-4000-8000-000000000001"


async def enqueue(api: Serving, **fields: Any) -> str:
    """Enqueue a job and return its id."""
    request = duck.EnqueueJobRequest(**{"job_type": "mail", "payload": "{}"} | fields)
    answer = await api.client.duck(request)
    assert answer.success, answer
    return str(answer.job_id)


async def dequeue(api: Serving, job_type: str = "mail") -> duck.GrpcJob | None:
    answer = await api.client.duck(duck.DequeueJobRequest(queue_name=job_type, worker_id="w"))
    assert answer.success, answer
    return answer.job if answer.HasField("job") else None


async def status_of(api: Serving, job_id: str) -> str:
    return pb.TaskStatus.Name((await api.client.status(job_id)).status).removeprefix("TASK_STATUS_").lower()


async def complete(api: Serving, job_id: str) -> bool:
    return bool((await api.client.duck(duck.CompleteJobRequest(job_id=job_id))).success)


async def fail(api: Serving, job_id: str, text: str = "boom") -> bool:
    return bool((await api.client.duck(duck.FailJobRequest(job_id=job_id, error_message=text))).success)


async def retry(api: Serving, job_id: str, text: str = "boom") -> bool:
    return bool((await api.client.duck(duck.RetryJobRequest(job_id=job_id, error_message=text))).success)
