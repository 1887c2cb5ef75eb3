"""StackDuck clients keep their jobs across leader changes and can finish them on any node."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S
from tq.proto import stackduck_pb2 as sd
from tq.proto.stackduck_pb2_grpc import StackDuckServiceStub


class Holder:
    """A client of one node with three jobs in hand: two dequeued, and one from a stream that stands."""

    def __init__(self, channel: grpc.Channel, name: str) -> None:
        self.duck = StackDuckServiceStub(channel)
        self._name = name
        self._stream: Iterator[sd.JobMessage] = self.duck.ConsumeJobs(
            sd.ConsumeJobsRequest(worker_id=name, job_types=[f"stream-{name}"]), timeout=DEADLINE_S
        )
        self.good, self.bad, self.streamed = self.dequeue_new(), self.dequeue_new(), self.consume_new()

    def _enqueue(self, job_type: str, max_retries: int = 2) -> str:
        request = sd.EnqueueJobRequest(job_type=job_type, payload="{}", delay=600, max_retries=max_retries)
        return str(self.duck.EnqueueJob(request, timeout=DEADLINE_S).job_id)

    def dequeue_new(self, max_retries: int = 2) -> str:
        job_id = self._enqueue(self._name, max_retries)
        taken = self.duck.DequeueJob(sd.DequeueJobRequest(queue_name=self._name), timeout=DEADLINE_S)
        assert taken.job.id == job_id
        return job_id

    def consume_new(self) -> str:
        job_id = self._enqueue(f"stream-{self._name}")
        assert next(self._stream).job.id == job_id
        return job_id

    def complete(self, job_id: str) -> None:
        assert self.duck.CompleteJob(sd.CompleteJobRequest(job_id=job_id), timeout=DEADLINE_S).success

    def fail(self, job_id: str) -> None:
        request = sd.FailJobRequest(job_id=job_id, error_message="no")
        assert self.duck.FailJob(request, timeout=DEADLINE_S).success

    def retry(self, job_id: str) -> None:
        request = sd.RetryJobRequest(job_id=job_id, error_message="no")
        assert self.duck.RetryJob(request, timeout=DEADLINE_S).success


@pytest.mark.parametrize("change", ["transfer", "kill"])
def test_jobs_and_streams_live_through_a_change_of_leader(tmp_path: Path, change: str) -> None:
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack, grpc=True)
        leader, followers = brokers.wait_for_leader(), brokers.followers()
        holders = [
            Holder(stack.enter_context(grpc.insecure_channel(brokers.api_address(name, "grpc"))), name)
            for name in (followers if change == "kill" else [leader, *followers])
        ]
        if change == "kill":
            brokers.kill(leader)
        else:
            _, cluster = brokers.ask(leader, "POST", "/cluster/transfer", {"node_id": followers[0]})
            assert cluster["leader"] == followers[0]

        def shown(job_id: str) -> tuple[bool, int, int]:
            task = brokers.ask(followers[0], "GET", f"/tasks/{job_id}")[1]
            return task["status"] == "completed", task["retry_count"], len(task["attempts"])

        for each in holders:
            each.complete(each.good)
            each.fail(each.bad)
            each.complete(each.consume_new())
            each.complete(each.dequeue_new())
            each.complete(each.streamed)
            assert shown(each.good) == shown(each.streamed) == (True, 0, 1)
            assert shown(each.bad) == (False, 1, 1)


def test_job_is_ended_at_any_node(tmp_path: Path) -> None:
    lenient = {"api": {"stackduck_strict_retries": False}}  # so that a job can have no retries
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack, grpc=True, sections=lambda _: lenient)
        holders = [
            Holder(stack.enter_context(grpc.insecure_channel(brokers.api_address(name, "grpc"))), name)
            for name in brokers.processes
        ]

        def shown(job_id: str) -> tuple[str, int, list[str | None]]:
            task = brokers.ask("n1", "GET", f"/tasks/{job_id}")[1]
            return task["status"], task["retry_count"], [each["error"] for each in task["attempts"]]

        for holder, other in zip(holders, holders[1:] + holders[:1], strict=True):
            retried, spent = holder.dequeue_new(), holder.dequeue_new(max_retries=0)
            for _ in ("once", "and again, which changes nothing"):
                other.complete(holder.good)
                other.complete(holder.streamed)
                other.fail(holder.bad)
                other.retry(retried)
                other.retry(spent)
            holder.fail(holder.good)
            assert shown(holder.good) == shown(holder.streamed) == ("completed", 0, [None])
            assert shown(holder.bad) == shown(retried) == ("failed", 1, ["no"])
            assert shown(spent) == ("scheduled", 0, ["no"])
