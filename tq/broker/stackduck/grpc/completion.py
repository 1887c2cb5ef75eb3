"""CompleteJob, FailJob and RetryJob, which any client may call for any job id, repeatedly.

A job dispatched by this broker is settled with its lease, and one dispatched by another node by id. StackDuck
has no ownership and also accepts these calls after the lease is gone (a broken stream, a timeout). The
fallbacks here approximate that, and never rerun a job reported as complete.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import NamedTuple, TypeAlias

from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.leases import JobLease, LeaseTable
from tq.broker.stackduck.model.enqueue import retry_delay_s
from tq.broker.stackduck.model.jobs import delay_of
from tq.broker.stackduck.model.names import QUEUE
from tq.errors import InvalidStatus, LeaseLost, Outcome, OutcomeUnknown, TaskNotFound, TqError
from tq.messages import SETTLED_OK, Cancel, GetTask, Reply, Retry, Settle, Settled, SettleItem
from tq.model.ids import to_text
from tq.model.task import DEAD_LETTER, IN_PROGRESS, Cause, TaskView

Done: TypeAlias = Callable[[bool | Exception], None]
"""Receives the success flag or an error. Called once on the event loop, possibly synchronously."""
type Fallback = Callable[[Caller], Coroutine[None, None, bool]]
"""A coroutine that finishes a job for which this broker has no lease.

It raises TqError, including TaskNotFound.
"""


RETRY_INTERVAL_S, RETRY_TIMEOUT_S = 0.2, 8.0
"""Interval and time limit for retrying a settle while the backend is unavailable."""
_FALLBACK_REQUESTS = frozenset({GetTask, Cancel, Retry})
"""Requests that a fallback may make on behalf of any caller allowed to settle jobs."""


class _RemoteLease(NamedTuple):
    """Stands in for `JobLease` when this broker did not dispatch the job."""

    retry_count: int
    max_retries: int
    delay_s: int
    token: int = 0


type _ItemOf = Callable[[JobLease | _RemoteLease], SettleItem]


class _PendingSettle(NamedTuple):
    """A settle in flight. `until` is its retry deadline on the event loop's clock."""

    caller: Caller
    job_id: bytes
    lease: JobLease
    item: SettleItem
    done: Done
    otherwise: Fallback
    until: float


class JobFinisher:
    """Settles jobs. The common case, a local lease, uses callbacks; only fallbacks create asyncio tasks."""

    def __init__(self, service: Service, leases: LeaseTable) -> None:
        self._service = service
        self._leases = leases
        self._fallbacks: set[asyncio.Task[bool]] = set()
        """The fallbacks in progress, at most one per call in flight."""

    def complete(self, caller: Caller, job_id: bytes, error: str, done: Done) -> None:
        """Complete a job. A requeued job is cancelled instead if the backend cannot settle it by id.

        A finished job is unchanged.
        """

        def item(lease: JobLease | _RemoteLease) -> SettleItem:
            return SettleItem(job_id, lease.token, Cause.DONE)

        self._finish(caller, job_id, item, done, otherwise=lambda who: self._complete_unheld(who, job_id))

    def fail(self, caller: Caller, job_id: bytes, error: str, done: Done) -> None:
        """Fail the current attempt. A job that is not running is unchanged."""

        def item(lease: JobLease | _RemoteLease) -> SettleItem:
            return SettleItem(job_id, lease.token, Cause.ERROR, b"", error)

        self._finish(caller, job_id, item, done, otherwise=lambda who: self._fail_unheld(who, job_id, error))

    def retry(self, caller: Caller, job_id: bytes, error: str, done: Done) -> None:
        """Rerun a job after its delay, even if it has no retries left or is dead-lettered."""

        def item(lease: JobLease | _RemoteLease) -> SettleItem:
            if lease.retry_count < lease.max_retries:
                return SettleItem(job_id, lease.token, Cause.ERROR, b"", error)
            # Another failure would dead-letter the job; a snooze uses no retry.
            delay_ms = retry_delay_s(lease.delay_s, lease.retry_count) * 1000
            return SettleItem(job_id, lease.token, Cause.SNOOZED, b"", error, delay_ms)

        self._finish(caller, job_id, item, done, otherwise=lambda who: self._retry_unheld(who, job_id, error))

    def retry_within_limit(self, caller: Caller, job_id: bytes, error: str, done: Done) -> None:
        """Like `fail`, but succeed only if the job will run again. Without retries, it is dead-lettered."""

        def failed(result: bool | Exception) -> None:
            if result is True:
                self._run_fallback(lambda who: self._revive_within_limit(who, job_id), caller, done)
            else:
                done(result)

        self.fail(caller, job_id, error, failed)

    # ------------------------------------------------------------ with the lease

    def _finish(
        self,
        caller: Caller,
        job_id: bytes,
        item_of: _ItemOf,
        done: Done,
        *,
        otherwise: Fallback,
    ) -> None:
        lease = self._leases.find(job_id)
        if lease is None:
            self._run_fallback(lambda who: self._finish_remote(who, job_id, item_of, otherwise), caller, done)
            return
        until = asyncio.get_running_loop().time() + RETRY_TIMEOUT_S
        self._settle(_PendingSettle(caller, job_id, lease, item_of(lease), done, otherwise, until))

    def _settle(self, pending: _PendingSettle) -> None:
        caller = pending.caller._replace(peer=pending.lease.session)
        self._service.handle(caller, Settle((pending.item,)), partial(self._settled, pending))

    def _settled(self, pending: _PendingSettle, reply: Reply | TqError) -> None:
        if isinstance(reply, TqError):
            loop = asyncio.get_running_loop()
            # Typically a leader change. The fencing token makes resending safe.
            is_early = isinstance(reply, LeaseLost) and pending.lease.session.is_detached
            if (is_early or reply.outcome is not Outcome.REJECTED) and loop.time() < pending.until:
                loop.call_later(RETRY_INTERVAL_S, self._settle, pending)
            else:
                pending.done(reply)
            return
        assert isinstance(reply, Settled)
        self._leases.drop(pending.job_id, pending.item.token)
        if reply.codes[0] == SETTLED_OK:
            pending.done(True)
        else:
            self._run_fallback(pending.otherwise, pending.caller, pending.done)  # The lease is gone.

    def _run_fallback(self, fallback: Fallback, caller: Caller, done: Done) -> None:
        def ended(task: asyncio.Task[bool]) -> None:
            self._fallbacks.discard(task)
            if not task.cancelled():
                error = task.exception()
                done(error if isinstance(error, Exception) else task.result())

        task = asyncio.get_running_loop().create_task(
            fallback(caller._replace(extra_requests=_FALLBACK_REQUESTS))
        )
        self._fallbacks.add(task)
        task.add_done_callback(ended)

    # ------------------------------------------------------------ without it

    async def _finish_remote(
        self, caller: Caller, job_id: bytes, item_of: _ItemOf, otherwise: Fallback
    ) -> bool:
        """Settle a job dispatched by another node, or by this broker before a restart."""
        if not self._service.capabilities.ends_by_id:
            # Finishing a job is never rate limited, on any node.
            view = await self._view(caller._replace(is_charged=True), job_id)
            item = item_of(_RemoteLease(view.retry_count, view.max_retries, delay_of(view)))
            if view.state == IN_PROGRESS and await self._settle_attempt(caller, item, view.token):
                return True
        return await otherwise(caller)

    async def _settle_attempt(self, caller: Caller, item: SettleItem, token: int) -> bool:
        """Settle by id. Without a fencing token, resend only while the same attempt is running."""
        loop = asyncio.get_running_loop()
        until = loop.time() + RETRY_TIMEOUT_S
        while True:
            try:
                return await self._try_settle(caller, item)
            except OutcomeUnknown:
                if loop.time() >= until:
                    raise
            await asyncio.sleep(RETRY_INTERVAL_S)
            view = await self._view(caller._replace(is_charged=True), item.task_id)
            if view.state != IN_PROGRESS or view.token != token:
                return False

    async def _complete_unheld(self, caller: Caller, job_id: bytes) -> bool:
        if await self._settle_by_id(caller, SettleItem(job_id, 0, Cause.DONE)):
            return True
        view = await self._view(caller, job_id)
        # On a backend that settles by id, the completion may be waiting for PostgreSQL to recover. A
        # cancellation would overtake it.
        if not (view.has_ended or self._service.capabilities.ends_by_id):
            with suppress(InvalidStatus):  # it ended meanwhile
                await self._service.call(caller, Cancel(job_id, force=True))
        return True

    async def _fail_unheld(self, caller: Caller, job_id: bytes, error: str) -> bool:
        if not await self._settle_by_id(caller, SettleItem(job_id, 0, Cause.ERROR, b"", error)):
            await self._view(caller, job_id)
        return True

    async def _retry_unheld(self, caller: Caller, job_id: bytes, error: str) -> bool:
        # A snooze with an error is a retry that ignores the retry limit.
        if await self._settle_by_id(caller, SettleItem(job_id, 0, Cause.SNOOZED, b"", error or "retried")):
            return True
        view = await self._view(caller, job_id)
        if view.state == DEAD_LETTER:
            await self._service.call(caller, Retry(job_id))
        return not view.has_ended or view.state == DEAD_LETTER

    async def _revive_within_limit(self, caller: Caller, job_id: bytes) -> bool:
        """Requeue a dead letter that has retries left. Returns whether the job is unfinished."""
        view = await self._view(caller._replace(is_charged=True), job_id)
        if view.state == DEAD_LETTER and view.retry_count < view.max_retries:
            await self._service.call(caller, Retry(job_id))
            return True
        return not view.has_ended

    async def _settle_by_id(self, caller: Caller, item: SettleItem) -> bool:
        """Settle by id on a backend shared by several brokers. False if the job was not running."""
        if not self._service.capabilities.ends_by_id:
            return False
        is_settled = await self._try_settle(caller, item)
        self._leases.forget(item.task_id)
        return is_settled

    async def _try_settle(self, caller: Caller, item: SettleItem) -> bool:
        reply = await self._service.call(caller, Settle((item,)))
        assert isinstance(reply, Settled)
        return reply.codes[0] == SETTLED_OK

    async def _view(self, caller: Caller, job_id: bytes) -> TaskView:
        reply = await self._service.call(caller, GetTask(job_id))
        assert isinstance(reply, TaskView)
        if reply.queue != QUEUE:
            # These calls must not give access to tasks in other queues.
            raise TaskNotFound(f"no job {to_text(job_id)}")
        return reply
