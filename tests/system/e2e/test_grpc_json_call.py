"""Calling an @app.task over gRPC with JSON arguments."""

import json

import grpc

from lab.processes import start_worker
from tests.support.brokers import start_broker
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub

JOBS = """
from datetime import date, timedelta
from tq import App

app = App()

@app.task
def due(start: date, days: int) -> date:
    return start + timedelta(days)
"""


def test_arguments_and_result_are_json(tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    arguments = {"start": "2030-01-30", "days": 3}
    spec = pb.TaskSpec(task_type="jobs.due", payload=json.dumps(arguments).encode())

    with start_broker(tmp_path, "--rest-port", "null") as broker:
        addresses = broker.wait_for_event("ready")["addresses"]
        with (
            start_worker(tmp_path, addresses["tcp"], "jobs:app", python_path=tmp_path),
            grpc.insecure_channel(addresses["grpc"]) as channel,
        ):
            stub = TaskQueueStub(channel)
            task_id = stub.SubmitTask(pb.SubmitTaskRequest(task=spec)).task_id
            task = stub.GetTaskStatus(
                pb.GetTaskStatusRequest(task_id=task_id, wait_seconds=60, with_payload=True)
            )

    assert json.loads(task.payload_json) == arguments
    assert json.loads(task.result_json) == "2030-02-02"
