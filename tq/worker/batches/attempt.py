"""A running batch, which the consumer and the executors treat as one attempt."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from tq.app.context import TaskContext
from tq.app.definition import Definition
from tq.clock import Clock
from tq.messages import Delivery
from tq.worker.attempt import FAILURES, RELEASED, TIMEOUT, AttemptResult, RunningAttempt
from tq.worker.batches.envelope import pack_batch, unpack_results
from tq.worker.link.heartbeat import HeartbeatSender
from tq.worker.link.result_sender import LeaseKey

Outcomes: TypeAlias = list[tuple[Delivery, AttemptResult]]


class BatchAttempt(RunningAttempt):
    """withdrawn: the results of the items that were cancelled or lost while it ran.
    settle: settles the items, given the batch's result and run time, and returns their outcomes.
    """

    __slots__ = ("items", "settle", "withdrawn")

    def __init__(
        self,
        items: list[Delivery],
        definition: Definition,
        heartbeats: HeartbeatSender,
        clock: Clock,
        settle: Callable[[BatchAttempt, AttemptResult, int], Outcomes],
    ) -> None:
        delivery, now_ms = pack_batch(items), clock.monotonic_ms()
        context = TaskContext(delivery, _ItemReporter(items, heartbeats), clock, now_ms)
        super().__init__(delivery, definition, context, now_ms)
        self.key = (items[0].task_id, items[0].token)
        self.items = items
        self.settle = settle
        self.withdrawn: dict[LeaseKey, AttemptResult] = {}

    def outcomes(self, result: AttemptResult, took_ms: int) -> Outcomes:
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
