"""The Prometheus collector. It does no work between scrapes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from tq.broker.metrics import families
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.metrics.samples import BackendSamples, BackupSamples, LogSamples, StoreSamples
from tq.telemetry import metrics_server
from tq.version import VERSION

CONTENT_TYPE = metrics_server.CONTENT_TYPE
"""What `Exporter.render` gives."""


class Exporter(Collector):
    """Use it only from the event loop, which owns the state that it reads."""

    def __init__(
        self,
        backend: Callable[[], BackendSamples],
        log: Callable[[], LogSamples],
        counters: RequestCounters,
        *,
        node_id: str,
        stores: Callable[[], StoreSamples] | None = None,
        disk: Callable[[], tuple[int, int]] | None = None,
        backups: Callable[[], BackupSamples] | None = None,
        certificates: Callable[[], Mapping[str, int]] = dict,
    ) -> None:
        """`stores` is given for the StackDuck backend, and `disk` (free and reserved bytes) otherwise.

        `certificates` returns expiry times in Unix seconds, by setting.
        """
        self._backend = backend
        self._log = log
        self._counters = counters
        self._node_id = node_id
        self._stores = stores
        self._disk = disk
        self._backups = backups
        self._certificates = certificates
        self.registry = CollectorRegistry(auto_describe=False)
        self.registry.register(self)
        ProcessCollector(registry=self.registry)

    def render(self) -> bytes:
        """Everything in Prometheus' plain text format, `CONTENT_TYPE`."""
        return metrics_server.render(self.registry)

    def render_for(self, accept: str) -> metrics_server.MetricsPage:
        """The same in the format that the header `Accept` prefers, with its content type."""
        return metrics_server.page_for(self.registry, accept)

    def describe(self) -> list[Metric]:
        """Empty, so that registration does not collect from a broker that has not started."""
        return []

    def collect(self) -> Iterator[Metric]:
        yield from families.of_backend(self._backend())
        yield from families.of_log(self._log())
        yield from families.of_requests(self._counters)
        if self._stores is not None:
            yield from families.of_stores(self._stores())
        if self._disk is not None:
            yield from families.of_disk(*self._disk())
        if self._backups is not None:
            yield from families.of_backups(self._backups())
        if expiry_s := self._certificates():
            yield from families.of_certificates(expiry_s)
        yield families.build(VERSION, self._node_id)
