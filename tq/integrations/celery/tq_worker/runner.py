"""Runs one Celery message under `tq-worker`, with Celery's own Request and tracer."""

import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import cached_property
from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery import Task, signals
from celery.app import trace
from celery.exceptions import InvalidTaskError
from celery.worker import state
from celery.worker.request import Request

from tq import Cause, Client, Snooze, TqError, current
from tq.app.framework import new_shared_lock
from tq.app.framework.running import running_task
from tq.errors import Outcome as ErrorOutcome
from tq.integrations.celery.leases.lease import Lease
from tq.integrations.celery.leases.message import Message
from tq.integrations.celery.leases.outcomes import ACKNOWLEDGED, REQUEUED, Outcome, failure
from tq.integrations.celery.leases.requests import DELIVERING, RequestTracker, track_requests
from tq.integrations.celery.leases.start_records import LOST, StartRecords
from tq.integrations.celery.messages import envelope as envelopes
from tq.integrations.celery.messages.revocations import Revocations
from tq.integrations.celery.messages.submission import eta_ms
from tq.integrations.celery.results.background_result import BACKGROUND_RESULT, BackgroundResult
from tq.integrations.celery.tq_worker.node import Node
from tq.integrations.celery.tq_worker.receiving import (
    LeaseChannel,
    announce_receipt,
    build_request,
    find_task,
    parse,
)
from tq.integrations.celery.tq_worker.shared_state import SharedState
from tq.integrations.celery.tq_worker.strategies import Strategy, has_own_strategy
from tq.integrations.celery.tq_worker.task_limits import enforce_time_limits, wait_for_rate_limit
from tq.model.retry import DELAY_MS_MAX
from tq.worker.framework import AttemptResult, DeferredResult, TaskContext

REQUEUE_SECONDS = 1.0
"""Delay for a task that could not start because the broker was unavailable."""

log = logging.getLogger("tq.celery")
_CHANNEL = LeaseChannel()


class _Run:
    """One run of a Celery message, which owns its lease.

    The handler returns the outcome, and tq's worker settles it.
    """

    def __init__(self, context: TaskContext, start_records: StartRecords) -> None:
        self.context = context
        self.lease = Lease(self, running_task(context).delivery)
        self.outcome: Outcome | None = None
        self.background: BackgroundResult | None = None
        self._start_records = start_records

    def on_early_start(self, lease: Lease) -> None:
        """Do nothing, because `StartRecords.claim` has recorded the start."""

    def settle(self, lease: Lease, outcome: Outcome) -> None:
        if self.outcome is None:
            self.outcome = outcome
            if self.background is None or self.background.write is None:
                self._record_end(outcome)

    def result(self) -> AttemptResult:
        """Return the attempt's result for tq's worker, which settles it only once Celery's result is
        durable.
        """
        outcome = self.outcome or REQUEUED
        if self.background is None or self.background.write is None:
            return _result(outcome)
        final: Future[AttemptResult] = Future()

        def finish(outcome: Outcome) -> None:
            try:
                self._record_end(outcome)  # only now, since a redelivery trusts the record
            finally:
                final.set_result(_result(outcome))

        self.background.when_stored(outcome, finish)
        return DeferredResult.of(final)

    def _record_end(self, outcome: Outcome) -> None:
        if self.lease.has_start_record:
            self._start_records.on_end(self.lease.delivery, outcome)


class Runner:
    """Runs Celery's tasks. There is one per process, and it is thread-safe."""

    def __init__(self, node: Node, shared: SharedState, client: Callable[[], Client]) -> None:
        track_requests()
        self.client = client
        self._node = node
        self._shared = shared
        self._app = node.app
        self._strategies: dict[str, Strategy] = {}
        self._started: dict[tuple[bytes, int], Any] = {}
        self._revocations: Revocations | None = None
        self._lock = new_shared_lock()

    def run(self, payload: bytes) -> AttemptResult:
        run = _Run(current(), self._start_records)
        try:
            request = self._receive(run, payload)
        except Exception as error:  # noqa: BLE001  a malformed message may raise anything
            log.error("cannot run task %s: %r", run.context.task_id, error)
            return _result(failure(error))
        if request is None:
            return run.result()
        try:
            # Protocol 1 has the ETA in its body, so the broker has not waited for it.
            is_unscheduled = request.eta and "task" not in request.message.headers
            if is_unscheduled and (left_s := request.eta.timestamp() - time.time()) > 0:
                raise Snooze(min(left_s, DELAY_MS_MAX / 1000))
            self._execute(run, request)
        except BaseException:
            state.task_ready(request)
            raise
        finally:
            self._started.pop(run.lease.key, None)
        return run.result()

    def started_requests(self) -> dict[tuple[bytes, int], Any]:
        """Return the requests that are running in this process, by lease."""
        return self._started.copy()

    def close(self) -> None:
        if self._revocations is not None:
            self._revocations.close()
        self.client().kv.flush()

    @cached_property
    def _start_records(self) -> StartRecords:
        return StartRecords(self.client())

    def _receive(self, run: _Run, payload: bytes) -> Any:
        """Return the request, which holds the lease, or None if the task's strategy has settled it."""
        lease, node = run.lease, self._node
        message = Message(envelopes.decode(payload), _CHANNEL, lease)
        callbacks = {
            "on_ack": lambda *_: lease.acknowledge(),
            "on_reject": lambda _log, _errors, requeue=False: lease.reject(requeue=requeue),
        }
        try:
            parsed = parse(node, message)
            task = find_task(node, message, parsed)
            if has_own_strategy(task):
                return self._receive_by_strategy(run, task, message, callbacks)
            request = build_request(node, message, parsed, **callbacks)
        except InvalidTaskError as error:
            signals.task_rejected.send(sender=node, message=message, exc=error)
            raise
        RequestTracker(lease, request)
        # An earlier attempt may have run it, which `_admit` must find out first.
        if (
            lease.delivery.attempt == 1
            and (request.expires or request.id in state.revoked)
            and self._is_revoked(request)
        ):
            return None
        announce_receipt(node, request)
        return request

    def _receive_by_strategy(self, run: _Run, task: Any, message: Message, callbacks: dict[str, Any]) -> Any:
        with self._lock:  # threads share one strategy, and so its state
            if task.name not in self._strategies:
                self._strategies[task.name] = Strategy(self._node, task)
        strategy, delivering = self._strategies[task.name], DELIVERING.set(run.lease)
        run.lease.is_delivering = True
        try:
            request = strategy.receive(message, **callbacks)
        finally:
            run.lease.is_delivering = False
            DELIVERING.reset(delivering)
        if request is None and not run.lease.acknowledgement:
            raise strategy.kept_request()
        if request is None:
            run.lease.release()
            return None
        if run.lease.acknowledgement is ACKNOWLEDGED:  # it still runs, and Celery acknowledges it again
            run.lease.acknowledgement = None
        if run.lease.request is None:  # it did not send `task_received`
            RequestTracker(run.lease, request)
        return request

    def _execute(self, run: _Run, request: Any) -> None:
        if not self._admit(run, request) or self._is_revoked(request):
            state.task_ready(request)
            return
        self._started[run.lease.key] = request
        request.on_accepted(os.getpid(), time.monotonic())
        self._shared.share_start(run.lease.delivery, request)
        fields = request.request_dict
        body = request.message.payload if request.content_type else request.body
        fields.update(body[2] or {})
        if "task" not in self._node.event_dispatcher.groups and _may_store_in_background(request):
            run.background = BackgroundResult(request)
            BACKGROUND_RESULT.set(run.background)  # each attempt has its own context
        if request.task.__trace__ is None:  # registered after the start
            build_tracer(self._node, request.task)
        with enforce_time_limits(request, run.context):
            ending = trace.fast_trace_task(request.type, request.id, fields, body, None, None)
        if run.outcome is None:  # otherwise it was terminated or timed out
            request.on_success(_unwrapped(ending))

    def _is_revoked(self, request: Any) -> bool:
        is_revoked = bool(request.revoked())
        if is_revoked and request.expires and request.id in state.revoked:
            self._shared.share_revoked([request.id])  # Celery lists an expired task as revoked
        return is_revoked

    def _admit(self, run: _Run, request: Any) -> bool:
        """Apply rate limits, revocations and at-most-once delivery. False means that the task is settled."""
        lease, task = run.lease, request.task
        try:
            if task.rate_limit and not self._app.conf.worker_disable_rate_limits:
                wait_for_rate_limit(self.client(), self._node.hostname, task, run.context)
            if self._watch_revocations().covers(request.id, lease.delivery, eta_ms(request.message.headers)):
                state.revoked.add(request.id)
            lease.has_start_record = not task.acks_late
            earlier = self._start_records.claim(lease.delivery) if lease.has_start_record else None
        except TqError as error:
            if error.outcome is ErrorOutcome.REJECTED:
                raise
            raise Snooze(REQUEUE_SECONDS) from error
        lease.was_lost = earlier is LOST
        if earlier is not None and not lease.was_lost:
            run.settle(lease, earlier)
        return run.outcome is None

    def _watch_revocations(self) -> Revocations:
        if self._revocations is None:
            with self._lock:
                self._revocations = self._revocations or Revocations(self.client())
        return self._revocations


def build_tracer(node: Node, task: Any) -> None:
    """Build Celery's tracer of a task.

    Add-ons replace functions of Celery's `trace` module, so these are always looked up when called.
    """
    task.__trace__ = trace.build_tracer(task.name, task, node.app.loader, node.hostname, app=node.app)


def _unwrapped(ending: tuple[int, Any, float]) -> tuple[int, Any, float]:
    """Return an exception without Celery's wrapper.

    The prefork pool's pickling removes this wrapper. Events would otherwise name it, not the exception.
    """
    has_failed, info, _ = ending
    if has_failed and isinstance(info.exception, ExceptionWithTraceback):
        info.exception = info.exception.exc
    return ending


def _may_store_in_background(request: Any) -> bool:
    """Whether a task's result may be stored without waiting.

    That is so if the thread can take another task, and nothing depends on when or whether the write ends.
    """
    task = request.task
    return not (
        threading.current_thread() is threading.main_thread()  # a child process
        or request.request_dict.get("chord")
        or request.request_dict.get("errbacks")
        or request.time_limits[0]
        or task.time_limit
        or signals.task_success.receivers
        or signals.task_postrun.receivers
        or type(request) is not Request
        or getattr(task.on_success, "__func__", None) is not Task.on_success
        or getattr(task.after_return, "__func__", None) is not Task.after_return
    )


def _result(outcome: Outcome) -> AttemptResult:
    if outcome.cause == Cause.DONE:
        return AttemptResult(int(Cause.DONE), outcome.text.encode("utf-8", "replace"), outcome.retried_error)
    return AttemptResult(int(outcome.cause), error=outcome.text, is_unintended=outcome.is_unintended)
