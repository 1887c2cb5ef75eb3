"""Converts deliveries to the jobs that StackDuck clients receive."""

from functools import partial
from typing import NamedTuple

from tq.broker.api.parser_process import ParserProcess, is_slow_to_parse
from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.claim_session import ClaimSession
from tq.broker.stackduck.grpc.leases import JobLease
from tq.broker.stackduck.model.jobs import Job, delay_of, job_of, retried, was_tried
from tq.broker.stackduck.model.payloads import NormalisedJson
from tq.errors import TqError
from tq.messages import Delivery, GetTask, Settle, SettleItem
from tq.model.task import Cause, TaskView
from tq.proto import stackduck_pb2 as pb

_LOOKUP = frozenset({GetTask})


class JobView(NamedTuple):
    """A job as a StackDuck client receives it.

    `was_tried` is true if an earlier attempt ended other than by release.
    """

    job: Job
    was_tried: bool


class JobViewBuilder:
    """Builds job views, parsing large payloads in another process."""

    def __init__(self, service: Service, parser: ParserProcess) -> None:
        self._service = service
        self._parser = parser

    async def build(self, caller: Caller, task: Delivery) -> JobView | None:
        """Return the delivery as a job. If its payload is not JSON, dead-letter it and return None.

        Raises BrokerUnavailable if the parser process fails.
        """
        try:
            if type(task.payload) is not NormalisedJson and is_slow_to_parse(task.payload):
                job = await self._parser.run(partial(job_of, task))
            else:
                job = job_of(task)
        except ValueError:
            text = "the payload is not JSON, which StackDuck jobs require"
            settle = Settle((SettleItem(task.task_id, task.token, Cause.FATAL, b"", text),))
            self._service.handle(caller, settle, lambda _: None)
            return None
        if task.attempt == 1:
            return JobView(job, False)
        try:
            view = await self._service.call(caller._replace(extra_requests=_LOOKUP), GetTask(task.task_id))
        except TqError:
            # Fall back to the information in the delivery.
            return JobView(job._replace(retry_count=min(task.attempt - 1, task.max_retries)), True)
        assert isinstance(view, TaskView)
        return JobView(retried(job, view), was_tried(view))

    async def is_attempt_over(self, caller: Caller, job_id: bytes, lease: JobLease) -> bool:
        """Whether the job has finished or failed since it was leased. False if the lookup fails."""
        try:
            view = await self._service.call(
                caller._replace(extra_requests=_LOOKUP, is_charged=True), GetTask(job_id)
            )
        except TqError:
            return False
        assert isinstance(view, TaskView)
        return view.has_ended or view.retry_count > lease.retry_count


def lease_of(session: ClaimSession, task: Delivery, job: Job) -> JobLease:
    return JobLease(session, task.token, job.retry_count, task.max_retries, delay_of(task))


def message_of(job: Job) -> pb.GrpcJob:
    return pb.GrpcJob(**job._asdict())
