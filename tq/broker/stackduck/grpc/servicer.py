"""The seven methods of `stackduck.StackDuckService`.

Invalid input and failures of the key or the namespace are gRPC statuses. Every other failure is OK with
`success = false`, which is what StackDuck clients check.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import NamedTuple

from tq.broker.api.grpc.decode import read_id, traced
from tq.broker.api.grpc.dispatch import (
    CompoundOperation,
    Context,
    Decoded,
    DecodedOrError,
    DecodeResult,
    GrpcDispatcher,
    parse,
    unary_handler,
)
from tq.broker.api.grpc.runtime.call import Handler
from tq.broker.api.parser_process import ParserProcess, is_slow_to_parse
from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.completion import Done, JobFinisher
from tq.broker.stackduck.grpc.consumers import DENIALS, Consumers
from tq.broker.stackduck.grpc.dequeues import IDLE_S, Dequeues
from tq.broker.stackduck.grpc.job_views import JobViewBuilder, message_of
from tq.broker.stackduck.grpc.leases import LeaseTable
from tq.broker.stackduck.model.enqueue import DEFAULT_MAX_RETRIES, task_of
from tq.broker.stackduck.model.jobs import REFUSAL
from tq.errors import BadRequest, BrokerUnavailable, TqError
from tq.messages import Claim, Submit, Submitted
from tq.model.ids import random_id, to_text
from tq.model.task import ERROR_CHARS_MAX, TaskSpec
from tq.proto import stackduck_pb2 as pb
from tq.protocol.validate import check_tasks

type FinishJob = Callable[[JobFinisher, Caller, bytes, str, Done], None]
type FinishRequest = pb.CompleteJobRequest | pb.FailJobRequest | pb.RetryJobRequest
type FinishResponse = pb.CompleteJobResponse | pb.FailJobResponse | pb.RetryJobResponse

RENEW_INTERVAL_S = 300.0
"""Interval between lease renewals for open streams; well under the 30-minute lease."""


class _Jobs(NamedTuple):
    """One namespace's sessions and leases."""

    consumers: Consumers
    dequeues: Dequeues
    finisher: JobFinisher

    def stop(self) -> None:
        self.consumers.stop()
        self.dequeues.stop()


class StackDuck:
    """The StackDuck service, to be added to the gRPC server.

    `new_id` generates job and session ids. `idle_s` is how long an unused DequeueJob session stays open.
    `has_strict_retries` is the setting `api.stackduck_strict_retries`.
    """

    name = pb.DESCRIPTOR.services_by_name["StackDuckService"].full_name

    def __init__(
        self,
        calls: GrpcDispatcher,
        *,
        new_id: Callable[[], bytes] = random_id,
        idle_s: float = IDLE_S,
        has_strict_retries: bool = False,
    ) -> None:
        self._has_strict_retries = has_strict_retries
        self._calls = calls
        self._new_id = new_id
        self._idle_s = idle_s
        self._jobs: dict[Service, _Jobs] = {}
        self._submit_parser = ParserProcess()
        # Separate and unbounded: accepted jobs must not be refused or wait behind new submissions.
        self._delivery_parser = ParserProcess(waiting_bytes_max=inf)
        self._timer = asyncio.get_running_loop().call_later(RENEW_INTERVAL_S, self._renew)

    def handlers(self) -> dict[str, Handler]:
        unary, streaming = self._calls.unary, self._calls.streaming
        retry = JobFinisher.retry_within_limit if self._has_strict_retries else JobFinisher.retry
        return {
            "EnqueueJob": unary_handler(
                self._calls,
                pb.EnqueueJobRequest,
                self._submit_of,
                _enqueued,
                needs=Submit,
                map_error=_not_enqueued,
            ),
            "DequeueJob": unary(self.dequeue_job),
            "DequeueRetriedJob": unary(self.dequeue_retried_job),
            "ConsumeJobs": streaming(self.consume_jobs),
            "CompleteJob": self._finish_handler(
                pb.CompleteJobRequest, JobFinisher.complete, pb.CompleteJobResponse
            ),
            "FailJob": self._finish_handler(pb.FailJobRequest, JobFinisher.fail, pb.FailJobResponse),
            "RetryJob": self._finish_handler(pb.RetryJobRequest, retry, pb.RetryJobResponse),
        }

    def stop(self) -> None:
        self._timer.cancel()
        for jobs in self._jobs.values():
            jobs.stop()
        self._submit_parser.close()
        self._delivery_parser.close()

    def _jobs_of(self, service: Service) -> _Jobs:
        if service not in self._jobs:
            leases, views = LeaseTable(), JobViewBuilder(service, self._delivery_parser)
            self._jobs[service] = _Jobs(
                Consumers(self._calls, leases, views, new_id=self._new_id),
                Dequeues(service, leases, views, new_id=self._new_id, idle_s=self._idle_s),
                JobFinisher(service, leases),
            )
        return self._jobs[service]

    def _renew(self) -> None:
        for service in [each for each in self._jobs if each.is_deleted]:
            self._jobs.pop(service).stop()
        for jobs in self._jobs.values():
            jobs.consumers.renew()
            jobs.dequeues.renew()
        self._timer = asyncio.get_running_loop().call_later(RENEW_INTERVAL_S, self._renew)

    # ------------------------------------------------------------ jobs in

    def _submit_of(self, request: pb.EnqueueJobRequest, headers: Mapping[str, str]) -> DecodeResult[Submit]:
        # proto3 cannot tell an unset field from 0.
        is_default = self._has_strict_retries and not request.max_retries
        build_spec = partial(
            task_of,
            self._new_id(),
            job_type=request.job_type,
            payload=request.payload,
            priority=request.priority,
            delay=request.delay,
            max_retries=DEFAULT_MAX_RETRIES if is_default else request.max_retries,
            scheduled_at=request.scheduled_at,
        )
        if is_slow_to_parse(request.payload):
            return asyncio.ensure_future(self._submit_later(build_spec, headers))
        return _submit(build_spec(), headers)

    async def _submit_later(
        self, build_spec: Callable[[], TaskSpec], headers: Mapping[str, str]
    ) -> DecodedOrError[Submit]:
        try:
            return _submit(await self._submit_parser.run(build_spec), headers)
        except BrokerUnavailable as error:
            return _refusal_of(error)
        except TqError as error:
            return error

    # ------------------------------------------------------------ jobs out

    async def consume_jobs(self, context: Context, data: bytes) -> None:
        await self._jobs_of(context.service).consumers.consume(context, data)

    async def dequeue_job(self, context: Context, data: bytes) -> pb.DequeueJobResponse:
        request = parse(pb.DequeueJobRequest, data)
        caller = await self._calls.permit(context, Claim)
        try:
            job = await self._jobs_of(context.service).dequeues.take(
                caller, request.queue_name, request.worker_id
            )
        except TqError as error:
            _raise_denials(error)
            return pb.DequeueJobResponse(success=False, error_message=error.text)
        return pb.DequeueJobResponse(job=None if job is None else message_of(job), success=True)

    async def dequeue_retried_job(self, context: Context, data: bytes) -> pb.DequeueRetriedJobResponse:
        request = parse(pb.DequeueRetriedJobRequest, data)
        await self._calls.permit(context, Claim)
        # In StackDuck this wakes the consumers of a retried job. tq dispatches it without prompting.
        return pb.DequeueRetriedJobResponse(success=request.HasField("job"))

    # ------------------------------------------------------------ completion

    def _finish_handler(
        self, cls: type[FinishRequest], finish: FinishJob, response: type[FinishResponse]
    ) -> Handler:
        """Build a handler that returns `success = false` for a bad id, an unknown job or a broker error."""

        def call_of(
            request: FinishRequest, _headers: Mapping[str, str]
        ) -> CompoundOperation | FinishResponse:
            try:
                job_id = read_id(request.job_id, "job_id")
            except BadRequest:
                return response(success=False)
            error = (
                "" if isinstance(request, pb.CompleteJobRequest) else request.error_message[:ERROR_CHARS_MAX]
            )
            return CompoundOperation(
                lambda service, caller, done: finish(
                    self._jobs_of(service).finisher, caller, job_id, error, done
                )
            )

        return unary_handler(
            self._calls,
            cls,
            call_of,
            lambda _call, is_done: response(success=is_done),
            needs=Claim,
            map_error=lambda error: None if isinstance(error, DENIALS) else response(success=False),
        )


def _submit(spec: TaskSpec, headers: Mapping[str, str]) -> Decoded[Submit]:
    try:
        return traced(Submit(check_tasks((spec,))), headers)
    except TqError as error:
        return _refusal_of(error)


def _enqueued(request: Submit, _reply: Submitted) -> pb.EnqueueJobResponse:
    return pb.EnqueueJobResponse(job_id=to_text(request.tasks[0].task_id), success=True)


def _not_enqueued(error: TqError) -> pb.EnqueueJobResponse | None:
    return None if isinstance(error, DENIALS) else _refusal_of(error)


def _refusal_of(error: TqError) -> pb.EnqueueJobResponse:
    return pb.EnqueueJobResponse(success=False, error_message=REFUSAL + error.text)


def _raise_denials(error: TqError) -> None:
    if isinstance(error, DENIALS):
        raise error
