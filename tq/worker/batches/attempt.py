"""A running batch, which the consumer and the executors treat as one attempt."""

from __future__ import annotations

from collections.abc import Callable

from tq.app.context import TaskContext
from tq.app.definition import Definition
from tq.clock import Clock
from tq.messages import Delivery
from tq.worker.attempt import CRASH, FAILURES, RELEASED, TIMEOUT, AttemptResult, RunningAttempt
from tq.worker.batches.envelope import pack_batch, unpack_results
from tq.worker.link.heartbeat import HeartbeatSender
from tq.worker.link.result_sender import LeaseKey
from tq.worker.link.worker_session import WorkerSession
from tq.worker.slots.reporter import FAILURE_VERBS, AttemptReporter


class BatchAttempt(RunningAttempt):
    """withdrawn: the results of the items that were cancelled or lost while it ran."""

    __slots__ = ("_clock", "_on_end", "items", "withdrawn")

    def __init__(
        self,
        items: list[Delivery],
        definition: Definition,
        session: WorkerSession,
        clock: Clock,
        on_end: Callable[[BatchAttempt, list[Delivery], int], None],
    ) -> None:
        """`on_end` receives the items that were not settled and must run again, and the run time."""
        delivery, now_ms = pack_batch(items), clock.monotonic_ms()
        context = TaskContext(delivery, _ItemReporter(items, session.heartbeats), clock, now_ms)
        super().__init__(delivery, definition, context, now_ms, session)
        self.key = (items[0].task_id, items[0].token)
        self.items = items
        self.withdrawn: dict[LeaseKey, AttemptResult] = {}
        self._clock = clock
        self._on_end = on_end

    def settle(self, result: AttemptResult, took_ms: int, reporter: AttemptReporter) -> None:
        """Report and settle each item as a task of its own."""
        result = result._replace(logs=reporter.logs_to_keep(self, result))
        outcomes = self._outcomes(result, took_ms)
        crashed = [item for item, own in outcomes if own.cause == CRASH]
        if len(crashed) > 1:
            outcomes = [(item, own) for item, own in outcomes if own.cause != CRASH]
        name, session = self.definition.name, self.session
        for item, own in outcomes:
            reporter.report_item(name, item, own.cause, took_ms)
            if own.cause in FAILURE_VERBS:
                context = TaskContext(item, session.heartbeats, self._clock, self.started_ms)
                reporter.report_failure(name, context, own, took_ms)
            session.settle((item.task_id, item.token), own)
        reporter.report_batch(self, result, took_ms)
        self._on_end(self, crashed if len(crashed) > 1 else [], took_ms)

    def _outcomes(self, result: AttemptResult, took_ms: int) -> list[tuple[Delivery, AttemptResult]]:
        outcomes = list(zip(self.items, unpack_results(result, len(self.items)), strict=True))
        if result.cause == TIMEOUT:
            # An item whose own timeout has not passed uses no retry.
            passed_ms = max(took_ms, self.delivery.timeout_ms)
            requeued = AttemptResult(RELEASED, error="another item of its batch timed out", delay_ms=0)
            outcomes = [(item, own if item.timeout_ms <= passed_ms else requeued) for item, own in outcomes]
        if self.withdrawn:
            stopped = {
                key: own._replace(error=self.with_stack(own.error)) for key, own in self.withdrawn.items()
            }
            outcomes = [(item, stopped.get((item.task_id, item.token), own)) for item, own in outcomes]
        if result.logs:
            outcomes = [(item, _with_logs(own, result.logs)) for item, own in outcomes]
        return outcomes


def _with_logs(own: AttemptResult, logs: str) -> AttemptResult:
    return own._replace(logs=logs) if own.cause in FAILURES and not own.logs else own


class _ItemReporter:
    """Applies the handler's progress and extensions to every item."""

    def __init__(self, items: list[Delivery], heartbeats: HeartbeatSender) -> None:
        self._items = items
        self._heartbeats = heartbeats

    def report_progress(self, delivery: Delivery, permille: int, text: str) -> None:
        for item in self._items:
            self._heartbeats.report_progress(item, permille, text)

    def request_extension(self, delivery: Delivery, ms: int) -> None:
        self._heartbeats.request_extensions(self._items, ms)
