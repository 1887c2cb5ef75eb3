"""Blocking submits to one node over REST or gRPC, without retries.

Only an error reply is a definite failure. A connection error or timeout is an unknown outcome.
"""

import base64
import json
from collections.abc import Callable
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import TypeAlias

import grpc

from lab.network import NodeAddress
from tq.errors import Outcome
from tq.model import ids
from tq.model.task import TaskSpec
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub

SubmitFunction: TypeAlias = Callable[[NodeAddress, str, TaskSpec], Outcome | None]
"""Takes a namespace, or "" to name none. None = acknowledged."""

CALL_SECONDS = 15.0
"""Longer than a node waits for a leader, so that its error reply arrives."""
ONCE_AND_DIRECT = (
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
)


def by_rest(node_address: NodeAddress, namespace: str, task: TaskSpec) -> Outcome | None:
    path = f"/ns/{namespace}/api/v1/tasks" if namespace else "/api/v1/tasks"
    body = {
        "task_id": ids.to_text(task.task_id),
        "task_type": task.task_type,
        "queue": task.queue,
        "payload": base64.b64encode(task.payload).decode(),
        "max_retries": task.max_retries,
    }
    try:
        with closing(
            HTTPConnection(node_address.advertised_host, node_address.rest_port, CALL_SECONDS)
        ) as connection:
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                answer = json.load(response)
    except OSError, HTTPException, json.JSONDecodeError:
        return Outcome.UNKNOWN
    return None if response.status in (HTTPStatus.OK, HTTPStatus.CREATED) else Outcome(answer["outcome"])


def by_grpc(node_address: NodeAddress, namespace: str, task: TaskSpec) -> Outcome | None:
    metadata = (("tq-namespace", namespace),) if namespace else ()
    spec = pb.TaskSpec(
        task_id=ids.to_text(task.task_id),
        task_type=task.task_type,
        queue=task.queue,
        payload=task.payload,
        max_retries=task.max_retries,
    )
    with grpc.insecure_channel(
        f"{node_address.advertised_host}:{node_address.grpc_port}", ONCE_AND_DIRECT
    ) as channel:
        stub = TaskQueueStub(channel)  # type: ignore[no-untyped-call]
        try:
            stub.SubmitTask(pb.SubmitTaskRequest(task=spec), timeout=CALL_SECONDS, metadata=metadata)
        except grpc.RpcError as error:
            response = {each.key: str(each.value) for each in error.trailing_metadata() or ()}
            return Outcome(response.get("tq-outcome", Outcome.UNKNOWN))
    return None


APIS: dict[str, SubmitFunction] = {"REST": by_rest, "gRPC": by_grpc}
