"""Connects leases to Celery's requests, the only place in a worker where a task's outcome is known.

`task_failure` and its relatives fire in the pool's processes, so each request's pool callbacks are wrapped.
"""

import logging
import weakref
from contextvars import ContextVar
from typing import Any

from billiard.einfo import ExceptionInfo
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import signals
from celery.exceptions import NotRegistered
from celery.worker import state
from celery.worker.request import Request

from tq import Cause
from tq.integrations.celery.leases.lease import Lease
from tq.integrations.celery.leases.outcomes import REQUEUED, Outcome, failure, outcome_of, stored_outcome
from tq.integrations.celery.leases.senders import note_lease
from tq.integrations.celery.leases.start_records import LOST_TEXT
from tq.integrations.celery.leases.stored_results import final_meta

DELIVERING: ContextVar[Lease | None] = ContextVar("tq_celery_delivering", default=None)
"""The lease whose message Celery is receiving. Some signals fire before there is a request."""

log = logging.getLogger("tq.celery")
_WRAPPED = ("execute_using_pool", "on_accepted", "on_success", "on_failure", "on_timeout", "revoked")
_trackers: weakref.WeakValueDictionary[int, RequestTracker] = weakref.WeakValueDictionary()
"""The trackers, by the identity of the message's properties, which `task_revoked` shares with a request."""


def track_requests() -> None:
    """Connect to Celery's signals. Idempotent."""
    signals.task_received.connect(_on_received)
    signals.task_revoked.connect(_on_revoked)
    signals.task_unknown.connect(_on_unknown)
    signals.task_rejected.connect(_on_rejected)


class RequestTracker:
    """Follows a request from `task_received`, and holds its lease while it runs."""

    def __init__(self, lease: Lease, request: Any) -> None:
        self._lease = lease
        self._request = lease.request = request
        self._base = type(request)
        _trackers[id(request.message.properties)] = self
        for name in _WRAPPED:
            setattr(request, name, getattr(self, name))

    def execute_using_pool(self, *args: Any, **kwargs: Any) -> Any:
        self._lease.will_report = True
        note_lease(self._request, self._lease.delivery)
        return self._base.execute_using_pool(self._request, *args, **kwargs)

    def revoked(self) -> bool:
        """Whether the task is revoked.

        Celery asks this just before it starts the task, and skips the task if it is true.
        """
        self._lease.is_ending = True
        try:
            return self._skip()
        finally:
            self._lease.is_ending = False
            self._lease.settle_if_due()

    def _skip(self) -> bool:
        lease, request = self._lease, self._request
        if lease.is_stale:
            self._requeue()
        elif lease.is_cancelled:
            # Only this attempt is revoked, so that an operator can retry the task.
            state.revoked.add(request.id)
            try:
                self._base.revoked(request)
            finally:
                state.revoked.discard(request.id)
        elif lease.was_lost:
            self._end_earlier_run()
        else:
            return bool(self._base.revoked(request))
        return True

    def _requeue(self) -> None:
        state.task_ready(self._request)
        self._lease.reject(requeue=True)
        self.finish(REQUEUED)

    def _end_earlier_run(self) -> None:
        """Settle a redelivered task that had already started once, by how that earlier run ended.

        A run without an end record was lost, unless it had stored its result.
        """
        request, task = self._request, self._request.task
        try:
            meta = final_meta(task.backend, request.id)
            if meta is not None and request.chord and getattr(task.backend, "counts_members_once", False):
                # Celery counts a member after it has stored the result, so the run may have missed that.
                task.backend.on_chord_part_return(request, meta["status"], meta["result"])
        except Exception as error:  # noqa: BLE001  a backend may raise anything
            log.warning("cannot read the result of task %s, whose worker was lost: %r", request.id, error)
            if task.backend.exception_safe_to_retry(error):
                self._lease.has_start_record = False  # so that no end is recorded
                self._requeue()
                return
            meta = None
        request.acknowledge()
        if meta is None:
            try:
                raise WorkerLostError(LOST_TEXT)
            except WorkerLostError:
                self.on_failure(ExceptionInfo())
            return
        outcome = stored_outcome(meta, task.resultrepr_maxsize)
        state.task_ready(request)
        self.finish(outcome)
        if outcome.cause == Cause.DONE:
            request.send_event("task-succeeded", result=outcome.text, runtime=None)
        elif outcome.cause == Cause.FATAL:
            request.send_event("task-failed", exception=repr(meta["result"]), traceback=meta.get("traceback"))

    def on_accepted(self, *args: Any, **kwargs: Any) -> Any:
        self._lease.start(is_once=not self._request.task.acks_late)
        return self._base.on_accepted(self._request, *args, **kwargs)

    def on_success(self, result: Any, **kwargs: Any) -> Any:
        if isinstance(result, ExceptionInfo):  # how the solo and thread pools report a BaseException
            return self.on_failure(result)
        has_failed, value, _ = result
        self._lease.begin_ending()
        try:
            return self._base.on_success(self._request, result, **kwargs)
        finally:
            throws = tuple(self._request.task.throws)
            self.finish(outcome_of(value, throws) if has_failed else Outcome(Cause.DONE, value or ""))

    def on_failure(self, exception_info: Any, *args: Any, **kwargs: Any) -> Any:
        request = self._request
        outcome = outcome_of(exception_info, tuple(request.task.throws))
        self._lease.begin_ending()

        def send_event(kind: str, **fields: Any) -> None:
            # After a child dies, Celery may find a stored result or send a retry. Only the event tells.
            if kind in ("task-succeeded", "task-retried") and outcome.cause == Cause.FATAL:
                self._lease.record(Outcome(Cause.DONE, f"{kind} after {outcome.text.splitlines()[0]}"))
            self._base.send_event(request, kind, **fields)

        request.send_event = send_event
        try:
            return self._base.on_failure(request, exception_info, *args, **kwargs)
        finally:
            del request.send_event
            self.finish(outcome)

    def on_timeout(self, soft: bool, timeout: float) -> Any:
        if not soft:
            self._lease.begin_ending()
        try:
            return self._base.on_timeout(self._request, soft, timeout)
        finally:
            if not soft:
                self.finish(failure(TimeLimitExceeded(timeout)))

    def finish(self, outcome: Outcome) -> None:
        for name in _WRAPPED:
            vars(self._request).pop(name, None)  # they form a reference cycle
        lease = self._lease
        lease.record(outcome)
        # Celery defers acknowledgements to its consumer loop, which may stop before it sends them.
        is_deferred = self._request.acknowledged and lease.acknowledgement is None
        if is_deferred and (lease.has_start_record or outcome.cause == Cause.DONE):  # so it is no rejection
            lease.acknowledge()
        lease.release()


def _on_received(request: Any, **_: Any) -> None:
    lease = DELIVERING.get()
    if lease is not None and isinstance(request, Request) and request.message.delivery_tag is lease:
        RequestTracker(lease, request)


def _on_revoked(request: Any, terminated: bool, expired: bool, **_: Any) -> None:
    outcome = Outcome(Cause.CANCELLED, "expired" if expired else "terminated" if terminated else "revoked")
    if (tracker := _trackers.get(id(getattr(request, "properties", None)))) is not None:
        tracker.finish(outcome)
    elif (lease := DELIVERING.get()) is not None and lease.celery_id in ("", request.id):
        lease.record(outcome)


def _on_unknown(name: str, **_: Any) -> None:
    if (lease := DELIVERING.get()) is not None:
        lease.record(failure(NotRegistered(name)))


def _on_rejected(exc: BaseException | None, **_: Any) -> None:
    if (lease := DELIVERING.get()) is not None:
        lease.record(failure(exc or ValueError("the message is not a Celery task")))
