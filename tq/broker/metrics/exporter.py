"""The Prometheus collector. It does no work between scrapes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from tq.broker.metrics import families
from tq.broker.metrics.label_budget import SharedLabels
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.metrics.samples import BackendSamples, BackupSamples, LogSamples, StoreSamples
from tq.namespaces import ANY_NAMESPACE, DEFAULT_NAMESPACE
from tq.telemetry import metrics_server
from tq.version import VERSION


class Exporter:
    """Use it only from the event loop, which owns the state that it reads."""

    def __init__(
        self,
        namespaces: Callable[[str], Mapping[str, BackendSamples]],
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

        `namespaces` takes a name or ANY_NAMESPACE.
        `certificates` returns expiry times in Unix seconds, by setting.
        """
        self._namespaces = namespaces
        self._log = log
        self._counters = counters
        self._node_id = node_id
        self._stores = stores
        self._disk = disk
        self._backups = backups
        self._certificates = certificates
        self._labels = SharedLabels()
        self._process = ProcessCollector(registry=None)

    def registry_for(self, reach: str) -> CollectorRegistry:
        """Return the metrics for a key whose `namespace` setting is `reach`.

        A name gives only that namespace, because the node's request and log counts describe the others too.
        """
        registry = CollectorRegistry(auto_describe=False)
        registry.register(_LazyCollector(partial(self._collect, reach)))
        return registry

    def render_for(self, accept: str, reach: str) -> metrics_server.MetricsPage:
        """Render them in the format that the header `Accept` prefers."""
        return metrics_server.page_for(self.registry_for(reach), accept)

    def forget(self, namespace: str) -> None:
        """Call it when a namespace has been deleted."""
        self._labels.forget(namespace)

    def _collect(self, reach: str) -> Iterator[Metric]:
        by_namespace = self._labels.cap(self._namespaces(reach or DEFAULT_NAMESPACE))
        yield from families.of_namespaces(by_namespace)
        if reach in ("", ANY_NAMESPACE):
            yield from families.of_engine(by_namespace[DEFAULT_NAMESPACE])
            yield from self._collect_node()
        else:
            yield families.leader(self._log())
        yield families.build(VERSION, self._node_id)

    def _collect_node(self) -> Iterator[Metric]:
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
        yield from self._process.collect()


class _LazyCollector(Collector):
    def __init__(self, collect: Callable[[], Iterator[Metric]]) -> None:
        self._collect = collect

    def collect(self) -> Iterator[Metric]:
        return self._collect()
