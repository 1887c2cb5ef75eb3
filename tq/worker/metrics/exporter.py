"""The worker's Prometheus metrics, computed at scrape time. docs/reference/metrics.md lists them."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Protocol

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from tq.model.task import Cause
from tq.telemetry.logs import get_logger
from tq.telemetry.metrics_server import MetricsPage, MetricsServer, ScrapeVerdict, page_for
from tq.worker.metrics.application import AppMetrics, unpack
from tq.worker.metrics.counts import WorkerCounts

MS = 1_000
"""Milliseconds per second."""


class AttemptTotals(Protocol):
    ended: Counter[tuple[str, int]]
    run_ms: Counter[str]


class WorkerMetrics(Collector):
    """The Prometheus collector of a worker's metrics.

    Collect only on the main loop. Label cardinality is bounded by the App's task types.
    """

    def __init__(self, counts: Callable[[], WorkerCounts], totals: AttemptTotals) -> None:
        self._counts = counts
        self._totals = totals
        self.registry = CollectorRegistry(auto_describe=False)
        self.registry.register(self)
        ProcessCollector(registry=self.registry)

    async def serve(
        self, host: str, port: int, is_ready: Callable[[], bool], app_metrics: AppMetrics
    ) -> MetricsServer:
        """Start serving `/metrics`, `/livez` and `/readyz`. Raises OSError."""

        async def render(accept: str) -> MetricsPage:
            snapshot = await app_metrics.collect()
            return await asyncio.to_thread(_page_of, list(self.registry.collect()), snapshot, accept)

        async def allow(_authorization: str, _host: str) -> ScrapeVerdict:
            return render

        server = MetricsServer(allow, is_ready)
        _, port = await server.open(host, port)
        get_logger("worker").info("metrics", f"metrics at http://{host}:{port}/metrics", port=port)
        return server

    def describe(self) -> list[Metric]:
        """Return nothing, so that registration does not collect from a worker that has not started."""
        return []

    def collect(self) -> Iterator[Metric]:
        yield from self._of_attempts()
        yield from _of_counts(self._counts())

    def _of_attempts(self) -> Iterator[Metric]:
        ended = CounterMetricFamily(
            "tq_worker_tasks", "Finished attempts by type and cause.", labels=("task_type", "cause")
        )
        for (task_type, cause), count in sorted(self._totals.ended.items()):
            ended.add_metric((task_type, Cause(cause).name.lower()), count)
        yield ended
        seconds = CounterMetricFamily(
            "tq_worker_task_seconds", "Total run time of attempts.", labels=("task_type",)
        )
        for task_type, ms in sorted(self._totals.run_ms.items()):
            seconds.add_metric((task_type,), ms / MS)
        yield seconds


class _Collected(Collector):
    def __init__(self, metrics: list[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> list[Metric]:
        return self._metrics


def _page_of(metrics: list[Metric], snapshot: bytes, accept: str) -> MetricsPage:
    """Add the application's metrics to the worker's, except any that has the name of one."""
    names = {each.name for each in metrics}
    for family in unpack(snapshot):
        if family.name not in names:
            metrics.append(metric := Metric(family.name, family.documentation, family.type, family.unit))
            for (name, labels), value in family.samples.items():
                metric.add_sample(name, dict(labels), value)
    registry = CollectorRegistry()
    registry.register(_Collected(metrics))
    return page_for(registry, accept)


def _of_counts(counts: WorkerCounts) -> Iterator[Metric]:
    counter, gauge = CounterMetricFamily, GaugeMetricFamily
    yield counter("tq_worker_settled", "Results that the broker accepted.", counts.settled)
    yield counter("tq_worker_leases_lost", "Results discarded because the lease was lost.", counts.lost)
    yield counter("tq_worker_reconnects", "Registrations after the first.", counts.reconnects)
    yield gauge("tq_worker_connected", "1 while registered with a broker.", counts.connected)
    yield gauge("tq_worker_slots", "Maximum number of concurrent tasks.", counts.slots)
    yield gauge("tq_worker_running", "Running tasks.", counts.running)
    yield gauge("tq_worker_prefetch_limit", "Tasks that may be held beyond the slots.", counts.prefetch_limit)
    yield counter("tq_worker_prefetch_returned", "Prefetched tasks returned unstarted.", counts.returned)
    yield gauge("tq_worker_unsettled", "Results not yet acknowledged by the broker.", counts.unsettled)
    yield gauge("tq_worker_abandoned", "Abandoned handlers that still hold a thread.", counts.abandoned)
    yield counter(
        "tq_worker_periodic_errors", "Failed submissions of periodic tasks.", counts.periodic_errors
    )
