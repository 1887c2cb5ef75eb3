"""ConsumeJobs: each stream is a worker session.

A job sent to a consumer stays leased while the stream is open, and for the session grace period after it
closes, because CompleteJob is a separate call. Unsent jobs are requeued as soon as the stream closes.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from tq.broker.api.grpc.decode import bounded
from tq.broker.api.grpc.dispatch import Context, GrpcDispatcher, parse
from tq.broker.api.parser_process import is_slow_to_parse
from tq.broker.service import Caller
from tq.broker.stackduck.grpc.claim_session import BUFFER_BYTES_MAX, ClaimSession
from tq.broker.stackduck.grpc.job_views import JobViewBuilder, lease_of, message_of
from tq.broker.stackduck.grpc.leases import JobLease, LeaseTable
from tq.broker.stackduck.model.jobs import UNCHECKED, notification_of
from tq.broker.stackduck.model.names import task_type_of, worker_name_of
from tq.errors import (
    AuthenticationFailed,
    BadRequest,
    BrokerUnavailable,
    NamespaceNotFound,
    PermissionDenied,
    TqError,
)
from tq.messages import Delivery
from tq.model.limits import NAMES_MAX
from tq.proto import stackduck_pb2 as pb
from tq.telemetry.logs import get_logger

_log = get_logger("grpc")

DENIALS = (AuthenticationFailed, PermissionDenied, NamespaceNotFound)
"""The errors that are reported as a gRPC status, because StackDuck has neither keys nor namespaces."""
CLAIM_JOBS = 200
"""Maximum jobs per claim: enough to amortize a commit, few enough to release when a consumer leaves."""
CLAIM_JOBS_FIRST = 4
"""Size of the first claim, when payload sizes are unknown. Later claims double, up to BUFFER_BYTES_MAX."""
CLAIM_AGAIN_AT = 50
"""The number of buffered jobs at which to claim again, so that the commit overlaps with sending."""
CLAIM_WAIT_MS = 30_000
POLL_S_MIN, POLL_S_MAX = 0.1, 2.0
"""The backoff between checks of whether a consumer at its limit has finished jobs at another server."""


class Consumers:
    """Serves one namespace's ConsumeJobs streams."""

    def __init__(
        self,
        calls: GrpcDispatcher,
        leases: LeaseTable,
        views: JobViewBuilder,
        *,
        new_id: Callable[[], bytes],
    ) -> None:
        self._calls = calls
        self._leases = leases
        self._views = views
        self._new_id = new_id
        self._open: set[Consumer] = set()
        self._leaving: dict[ClaimSession, asyncio.TimerHandle] = {}

    async def consume(self, context: Context, data: bytes) -> None:
        """Stream jobs until the client disconnects."""
        request = parse(pb.ConsumeJobsRequest, data)
        session = ClaimSession(context.service, self._leases.drop)
        caller = await self._calls.caller(context, session)
        if not request.job_types:
            raise BadRequest("job_types cannot be empty")
        bounded(request.job_types, "job_types", NAMES_MAX)
        is_shared = context.service.capabilities.ends_by_id
        consumer = Consumer(
            session, caller, self._leases, self._views, worker_id=request.worker_id, is_store_shared=is_shared
        )
        with self._calls.connected(context, consumer, caller):
            try:
                await self._register(session, caller, request)
                self._open.add(consumer)
                await consumer.run(context)
            finally:
                self._open.discard(consumer)
                self._leave(session)

    async def _register(self, session: ClaimSession, caller: Caller, request: pb.ConsumeJobsRequest) -> None:
        try:
            await session.register(
                caller,
                session_id=self._new_id(),
                worker=worker_name_of(request.worker_id),
                task_types=tuple(dict.fromkeys(map(task_type_of, request.job_types))),
            )
        except BrokerUnavailable as error:
            raise TqError(UNCHECKED) from error

    def renew(self) -> None:
        """Extend the leases of all open streams. Call every few minutes."""
        for consumer in self._open:
            consumer.session.renew()
            consumer.warn_if_stalled()

    def stop(self) -> None:
        """End all streams for shutdown, requeuing their jobs without counting a failure."""
        for consumer in self._open:
            consumer.session.stop_claiming()
            consumer.session.deregister()
            consumer.end(BrokerUnavailable("the broker is stopping"))
        for session, timer in self._leaving.items():
            timer.cancel()
            session.deregister()
        self._leaving.clear()

    def _leave(self, session: ClaimSession) -> None:
        session.stop_claiming()
        if not session.tokens:
            session.deregister()
            return

        # Any job but the oldest may have sat unread in the client's buffer. Counting a lost lease for the
        # oldest still dead-letters a job that keeps crashing its consumers.
        oldest_id = next(iter(session.tokens))

        def abandon() -> None:
            del self._leaving[session]
            session.abandon(oldest_id)

        timer = asyncio.get_running_loop().call_later(session.grace_ms / 1000, abandon)
        self._leaving[session] = timer


class _PreparedJob(NamedTuple):
    """A serialized job waiting to be sent."""

    task: Delivery
    lease: JobLease
    data: bytes


class Consumer:
    """One consumer's stream of jobs."""

    def __init__(
        self,
        session: ClaimSession,
        caller: Caller,
        leases: LeaseTable,
        views: JobViewBuilder,
        *,
        worker_id: str,
        is_store_shared: bool,
    ) -> None:
        self._worker_id = worker_id
        self.session = session
        self._caller = caller
        self._leases = leases
        self._views = views
        self._is_backlog = True
        self._backlog_left = 0
        self._claim_jobs = CLAIM_JOBS_FIRST
        self._next: _PreparedJob | None = None
        self._poll_s = POLL_S_MIN if is_store_shared else None
        self._is_starting = True
        self._unfinished_at_last_check: dict[bytes, int] = {}

    def warn_if_stalled(self) -> None:
        """Warn if the consumer has all the jobs that it may hold, and has finished none since the last
        call.
        """
        session = self.session
        if session.free_slots() <= 0 and session.tokens == self._unfinished_at_last_check:
            _log.warning(
                "consumer_stalled",
                "a StackDuck consumer receives no more jobs until it completes, fails or retries one",
                worker=session.worker_id,
                unfinished=len(session.tokens),
            )
        self._unfinished_at_last_check = dict(session.tokens)

    def end(self, error: TqError) -> None:
        self._is_starting = False
        self.session.error = error
        self.session.changed.set()

    async def run(self, context: Context) -> None:
        """Claim and send jobs concurrently, until an error ends the stream."""
        session = self.session
        try:
            # Claim first, so that a job enqueued after the headers is not part of the initial backlog.
            self._claim()
            # Some clients, such as tonic, do not return from the call until the headers arrive.
            await context.send_headers()
            while True:
                if session.error is not None:
                    raise self._stream_error(session.error)
                self._claim()
                if self._next is not None and (
                    not session.buffered or _is_slow_to_prepare(session.buffered[0])
                ):
                    await self._write(context, self._next)
                elif session.buffered:
                    await self._prepare(context, session.pop_next())
                else:
                    session.changed.clear()
                    if session.is_claiming or session.is_detached:
                        await session.changed.wait()
                    elif session.free_slots() <= 0:
                        await self._wait_for_slot()
        finally:
            if self._next is not None:
                session.buffered.appendleft(self._next.task)

    def _claim(self) -> None:
        """Claim more jobs if the buffer is low. Claims do not block until the initial backlog is drained."""
        session = self.session
        if session.is_claiming or session.is_detached:
            return
        if self._is_backlog and session.claimed == 0:
            # The initial backlog is drained, except for the jobs still buffered.
            self._is_backlog, self._backlog_left = False, len(session.buffered)
            self._is_starting = False
        if len(session.buffered) > CLAIM_AGAIN_AT:
            return
        free_slots = session.free_slots()
        if free_slots <= 0:
            self._is_starting = False
        elif not session.is_behind:
            if session.claimed:
                fitting = BUFFER_BYTES_MAX * session.claimed // max(session.claimed_bytes, 1)
                self._claim_jobs = min(2 * self._claim_jobs, max(fitting, 1), CLAIM_JOBS)
            # The window splits claims into small ones, which must not use up the caller's rate limit.
            session.claim(
                min(self._claim_jobs, free_slots),
                0 if self._is_backlog else CLAIM_WAIT_MS,
                is_rate_limited=free_slots >= self._claim_jobs,
            )

    async def _wait_for_slot(self) -> None:
        """Wait for a change. Poll a shared store, which reports jobs finished elsewhere only slowly."""
        try:
            async with asyncio.timeout(self._poll_s):
                await self.session.changed.wait()
        except TimeoutError:
            assert self._poll_s is not None
            self._poll_s = min(2 * self._poll_s, POLL_S_MAX)
            for job_id in list(self.session.tokens):
                lease = self._leases.find(job_id)
                if lease is None or not await self._views.is_attempt_over(self._caller, job_id, lease):
                    return
                self._leases.drop(job_id, lease.token)
                self._poll_s = POLL_S_MIN

    async def _prepare(self, context: Context, task: Delivery) -> None:
        """Serialize a job and send the previous one, so that consecutive jobs share network writes."""
        is_backlog = self._is_backlog or self._backlog_left > 0
        self._backlog_left -= self._backlog_left > 0
        try:
            view = await self._views.build(self._caller, task)
        except BaseException:
            self.session.buffered.appendleft(task)  # Released with the others when the stream ends.
            raise
        if view is None:
            self.session.preparing.pop(task.task_id, None)
            return
        notification = notification_of(task, is_backlog=is_backlog, was_tried=view.was_tried)
        message = pb.JobMessage(job=message_of(view.job), notification_type=notification)
        before = self._next
        self._next = _PreparedJob(task, lease_of(self.session, task, view.job), message.SerializeToString())
        if before is not None:
            self._mark_sent(before)
            await context.write(before.data, more_follows=True)

    async def _write(self, context: Context, ready: _PreparedJob) -> None:
        self._next = None
        self._mark_sent(ready)
        await context.write(ready.data)

    def _mark_sent(self, ready: _PreparedJob) -> None:
        self._leases.add(ready.task.task_id, ready.lease, self._worker_id)

    def _stream_error(self, error: TqError) -> TqError:
        """Return the error that ends the stream.

        StackDuck has a fixed message for failures while it sends a new consumer's first jobs.
        """
        if self._is_starting and not isinstance(error, DENIALS):
            return TqError(UNCHECKED)
        return error


def _is_slow_to_prepare(task: Delivery) -> bool:
    """Whether building the job's message needs a task lookup or the parser process."""
    return task.attempt > 1 or is_slow_to_parse(task.payload)
