"""The Prometheus collector. It does no work between scrapes."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

from prometheus_client import ProcessCollector
from prometheus_client.core import Metric

from tq.broker.metrics import families
from tq.broker.metrics.label_budget import SharedLabels
from tq.broker.metrics.rendering import render_in_slices
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.metrics.samples import BackendSamples, BackupSamples, HealthSamples, LogSamples, StoreSamples
from tq.messages import Alert
from tq.model.namespaces import ANY_NAMESPACE, DEFAULT_NAMESPACE
from tq.telemetry.metrics_server import MetricsPage
from tq.version import VERSION

SLICE_NAMESPACES = 10
"""Namespaces whose samples are built in one turn of the event loop."""


class Exporter:
    """Collects the broker's metrics at each scrape.

    Use it only from the event loop, which owns the state that it reads.
    """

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
        health: Callable[[], HealthSamples] | None = None,
        certificates: Callable[[], Mapping[str, int]] = dict,
        alerts: Callable[[str], Iterable[Alert]] = lambda namespace: (),
    ) -> None:
        """Prepare to export.

        `stores` is given for the StackDuck backend, and `disk` (free and reserved bytes) otherwise.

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
        self._health = health
        self._certificates = certificates
        self._alerts = alerts
        self._labels = SharedLabels()
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """A lock per scope of namespaces, so that scrapes run one at a time and waiting ones hold no page."""
        self._process = ProcessCollector(registry=None)

    async def render_for(self, accept: str, reach: str) -> MetricsPage:
        """Render the metrics for a key whose `namespace` setting is `reach`, as the header `Accept` prefers.

        A name gives only that namespace, because the node's request and log counts describe the others too.
        """
        async with self._turns[reach]:
            return await render_in_slices(await self._collect(reach), accept)

    def forget(self, namespace: str) -> None:
        """Drop the metrics of a namespace that has been deleted."""
        self._labels.forget(namespace)
        self._turns.pop(namespace, None)

    async def _collect(self, reach: str) -> list[Metric]:
        by_namespace = self._labels.cap(self._namespaces(reach or DEFAULT_NAMESPACE))
        if len(by_namespace) > SLICE_NAMESPACES:
            await asyncio.sleep(0)
        merged: dict[str, Metric] = {}
        for number, (namespace, samples) in enumerate(by_namespace.items(), start=1):
            families.add_namespace(merged, namespace, samples, self._alerts(namespace))
            if number % SLICE_NAMESPACES == 0:
                await asyncio.sleep(0)
        if reach in ("", ANY_NAMESPACE):
            node = [*families.of_engine(by_namespace[DEFAULT_NAMESPACE]), *self._collect_node()]
        else:
            node = [families.leader(self._log())]
        return [*merged.values(), *node, families.build(VERSION, self._node_id)]

    def _collect_node(self) -> Iterator[Metric]:
        yield from families.of_log(self._log())
        yield from families.of_requests(self._counters)
        if self._stores is not None:
            yield from families.of_stores(self._stores())
        if self._disk is not None:
            yield from families.of_disk(*self._disk())
        if self._health is not None:
            yield from families.of_health(self._health())
        if self._backups is not None:
            yield from families.of_backups(self._backups())
        if expiry_s := self._certificates():
            yield from families.of_certificates(expiry_s)
        yield from self._process.collect()
