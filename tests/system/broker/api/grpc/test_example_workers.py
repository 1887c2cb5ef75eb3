"""The example gRPC worker against a real broker, across a restart."""

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc

from lab.ports import ReservedPort
from lab.processes import Process, wait_until
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq.proto import taskqueue_pb2 as pb
from tq.proto import taskqueue_pb2_grpc as stubs

COMMAND = (sys.executable, "-m", "examples.grpc_worker")
WORK = {"upper": (b"abc", b"ABC"), "sum": (b"[1, 2, 3]", b"6")}
"""A payload and its result for each task type."""


@contextmanager
def channel_to(broker: Process) -> Iterator[tuple[stubs.TaskQueueStub, str]]:
    addresses = broker.wait_for_event("ready")["addresses"]
    assert isinstance(addresses, dict)
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        yield stubs.TaskQueueStub(channel), addresses["grpc"]  # type: ignore[no-untyped-call]


def results(queue: stubs.TaskQueueStub, work: dict[str, tuple[bytes, bytes]], count: int) -> list[bytes]:
    """Submit `count` tasks, cycling through the types, and return their results in order."""
    kinds = sorted(work)
    tasks = [
        pb.TaskSpec(task_type=kinds[number % len(kinds)], payload=work[kinds[number % len(kinds)]][0])
        for number in range(count)
    ]
    submitted = queue.SubmitTasks(pb.SubmitTasksRequest(tasks=tasks)).tasks
    ended = [
        queue.GetTaskStatus(
            pb.GetTaskStatusRequest(task_id=task.task_id, wait_seconds=DEADLINE_S), timeout=DEADLINE_S
        )
        for task in submitted
    ]
    return [task.result for task in ended]


def test_worker_completes_tasks_and_survives_a_restart_of_the_broker(tmp_path: Path) -> None:
    kinds = sorted(WORK)
    expected = [WORK[kinds[number % len(kinds)]][1] for number in range(50)]

    with (
        ReservedPort() as port,
        start_broker(tmp_path, "--grpc-port", str(port.number)) as broker,
        channel_to(broker) as (queue, address),
    ):
        worker = Process([*COMMAND, address], log_path=tmp_path / "worker.log", directory=ROOT)
        with worker:
            first = results(queue, WORK, 50)
            failing = queue.SubmitTask(
                pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="sum", payload=b"x", max_retries=0))
            )
            broker.stop()
            with (
                start_broker(
                    tmp_path, "--grpc-port", str(port.number), log_path=tmp_path / "again.log"
                ) as again,
                channel_to(again) as (queue, _),
            ):
                second = results(queue, WORK, 50)
                stats = queue.GetStats(pb.GetStatsRequest())
                wait_until(
                    lambda: (
                        queue.GetTaskStatus(pb.GetTaskStatusRequest(task_id=failing.task_id)).status
                        == pb.TASK_STATUS_DEAD_LETTER
                    ),
                    DEADLINE_S,
                    what=lambda: "the task that fails did not end",
                )

            assert first == second == expected
            assert stats.worker_count == 1
            assert json.dumps(worker.log_tail()) == '""', "the worker logged an error"


def test_the_worker_takes_no_more_than_sixty_lines() -> None:
    text = (ROOT / "examples" / "grpc_worker.py").read_text()
    lines = (line.strip() for line in text.rpartition('"""')[2].splitlines())

    assert len([line for line in lines if line]) <= 60
