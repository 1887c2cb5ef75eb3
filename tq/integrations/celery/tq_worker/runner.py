"""Runs one Celery message under `tq-worker`, with Celery's own Request and tracer."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import cached_property
from typing import TYPE_CHECKING, Any

from celery import Task, signals
from celery.app.trace import build_tracer
from celery.exceptions import NotRegistered
from celery.utils.imports import symbol_by_name
from celery.worker import state
from celery.worker.request import Request
from celery.worker.strategy import hybrid_to_proto2, proto1_to_proto2
from kombu.serialization import prepare_accept_content

from tq import Cause, Client, Snooze, TqError, current
from tq.app.context import TaskContext
from tq.errors import Outcome as ErrorOutcome
from tq.integrations.celery.leases.lease import Lease
from tq.integrations.celery.leases.message import Message
from tq.integrations.celery.leases.outcomes import REQUEUED, Outcome, failure
from tq.integrations.celery.leases.requests import RequestTracker, track_requests
from tq.integrations.celery.leases.start_records import LOST, StartRecords
from tq.integrations.celery.messages import envelope as envelopes
from tq.integrations.celery.messages.revocations import Revocations
from tq.integrations.celery.results.background_result import BACKGROUND_RESULT, BackgroundResult
from tq.integrations.celery.tq_worker.task_limits import (
    enforce_time_limits,
    stop_attempt,
    wait_for_rate_limit,
)
from tq.retry import DELAY_MS_MAX
from tq.worker.attempt import AttemptResult
from tq.worker.deferred import DeferredResult

if TYPE_CHECKING:
    from tq.integrations.celery.tq_worker.app import WorkerInfo

REQUEUE_SECONDS = 1.0
"""Delay for a task that could not start because the broker was unavailable."""

log = logging.getLogger("tq.celery")


class _Run:
    """The owner of one lease. The handler returns the outcome, and tq's worker settles it."""

    def __init__(self, context: TaskContext, start_records: StartRecords) -> None:
        self.context = context
        self.lease = Lease(self, context.delivery)
        self.outcome: Outcome | None = None
        self.background: BackgroundResult | None = None
        self._start_records = start_records

    def on_early_start(self, lease: Lease) -> None:
        """The start was recorded before, by `StartRecords.claim`."""

    def settle(self, lease: Lease, outcome: Outcome) -> None:
        if self.outcome is None:
            self.outcome = outcome
            if self.background is None or self.background.write is None:
                self._record_end(outcome)

    def result(self) -> AttemptResult:
        """Return what tq's worker settles, which it must not do before the Celery result is durable."""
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

    def terminate_job(self, pid: int, signal: object) -> None:
        """Stands in for the pool in `Request.terminate`. The job is stopped after Celery's records."""

    def _record_end(self, outcome: Outcome) -> None:
        if self.lease.has_start_record:
            self._start_records.on_end(self.lease.delivery, outcome)


class Runner:
    """One per process; thread-safe. `events` is the event dispatcher, once it is connected."""

    def __init__(self, info: WorkerInfo, client: Callable[[], Client]) -> None:
        track_requests()
        self.info = info
        self.client = client
        self.events: Any = None
        self._app = info.app
        self._accept = prepare_accept_content(self._app.conf.accept_content)
        self._tracers: dict[str, tuple[Any, Any]] = {}
        self._runs: set[_Run] = set()
        self._revocations: Revocations | None = None
        self._lock = threading.Lock()

    def run(self, payload: bytes) -> AttemptResult:
        run = _Run(current(), self._start_records)
        try:
            request = self._receive(run.lease, payload)
        except Exception as error:  # noqa: BLE001  a malformed message may raise anything
            log.error("cannot run task %s: %r", run.context.task_id, error)
            return _result(failure(error))
        # Protocol 1 has the ETA in its body, so the broker has not waited for it.
        is_unscheduled = request.eta and "task" not in request.message.headers
        if is_unscheduled and (left_s := request.eta.timestamp() - time.time()) > 0:
            raise Snooze(min(left_s, DELAY_MS_MAX / 1000))
        self._runs.add(run)
        try:
            self._execute(run, request)
        except BaseException:
            state.task_ready(request)
            raise
        finally:
            self._runs.discard(run)
        return run.result()

    def terminate(self, celery_ids: set[str], signal: str | None) -> None:
        """Revoke and stop those of the tasks that are running in this process."""
        for run in list(self._runs):
            request = run.lease.request
            if request is not None and request.id in celery_ids and request.time_start:
                request.terminate(run, signal)
                try:
                    self.client().cancel_task(run.context.task_id, force=True)
                except TqError as error:
                    log.warning("task %s is stopped but not cancelled: %s", request.id, error)
                    stop_attempt(run.context)

    def close(self) -> None:
        if self._revocations is not None:
            self._revocations.close()
        self.client().kv.flush()

    @cached_property
    def _start_records(self) -> StartRecords:
        return StartRecords(self.client())

    def _receive(self, lease: Lease, payload: bytes) -> Any:
        message = Message(envelopes.decode(payload), None, lease)
        message.accept = self._accept
        if message.errors:
            raise message.errors[0][1]
        body, headers, is_decoded = message.body, message.headers, False
        if "task" not in headers:
            body, headers, is_decoded, _ = proto1_to_proto2(message, message.payload)
        elif isinstance(message.payload, dict):
            body, headers, is_decoded, _ = hybrid_to_proto2(message, message.payload)
        name = headers["task"]
        if name not in self._app.tasks:
            error = NotRegistered(name)
            self._app.backend.mark_as_failure(headers["id"], error)
            signals.task_unknown.send(self.info, message=message, exc=error, name=name, id=headers["id"])
            raise error
        return self._tracer(name)[0](
            message,
            on_ack=lambda *_: lease.acknowledge(),
            on_reject=lambda _log, _errors, requeue: lease.reject(requeue=requeue),
            hostname=self.info.hostname,
            eventer=self.events,
            app=self._app,
            body=body,
            headers=headers,
            decoded=is_decoded,
        )

    def _execute(self, run: _Run, request: Any) -> None:
        RequestTracker(run.lease, request)
        signals.task_received.send(sender=self.info, request=request)
        sends_events = self.events is not None and "task" in self.events.groups
        if sends_events:
            _send_received(request)
        if not self._admit(run, request) or request.revoked():
            return
        request.on_accepted(os.getpid(), time.monotonic())
        fields = request.request_dict
        embed = (request.message.payload if request.content_type else request.body)[2]
        fields.update(is_eager=False, **(embed or {}))
        trace = self._tracer(request.type)[1]
        if not sends_events and _may_store_in_background(request):
            run.background = BackgroundResult(request)
            BACKGROUND_RESULT.set(run.background)  # each attempt has its own context
        with enforce_time_limits(request, run.context):
            value, error, seconds, text = trace(request.id, request.args, request.kwargs, fields)
        if run.outcome is None:  # otherwise it was terminated or timed out
            request.on_success((1, value, seconds) if error else (0, text, seconds))

    def _admit(self, run: _Run, request: Any) -> bool:
        """Apply rate limits, revocations and at-most-once delivery. False means that the task is settled."""
        lease, task = run.lease, request.task
        try:
            if task.rate_limit and not self._app.conf.worker_disable_rate_limits:
                wait_for_rate_limit(self.client(), self.info.hostname, task, run.context)
            if self._watch_revocations().covers(request.id, lease.delivery):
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

    def _tracer(self, name: str) -> tuple[Any, Any]:
        """Return the task's Request class and the function that runs it."""
        if name not in self._tracers:
            task = self._app.tasks[name]
            tracer = build_tracer(name, task, self._app.loader, self.info.hostname, app=self._app)
            self._tracers[name] = symbol_by_name(task.Request), tracer
        return self._tracers[name]


def _may_store_in_background(request: Any) -> bool:
    """Whether the thread can take another task, and nothing depends on when or whether the write ends."""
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


def _send_received(request: Any) -> None:
    request.send_event(
        "task-received",
        name=request.name,
        args=request.argsrepr,
        kwargs=request.kwargsrepr,
        root_id=request.root_id,
        parent_id=request.parent_id,
        retries=request.request_dict.get("retries", 0),
        eta=request.eta and request.eta.isoformat(),
        expires=request.expires and request.expires.isoformat(),
    )


def _result(outcome: Outcome) -> AttemptResult:
    if outcome.cause == Cause.DONE:
        return AttemptResult(int(Cause.DONE), outcome.text.encode("utf-8", "replace"))
    return AttemptResult(int(outcome.cause), error=outcome.text)
