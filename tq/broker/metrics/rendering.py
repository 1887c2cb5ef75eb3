"""Renders metric families over several turns of the event loop. Many namespaces make a long page."""

import asyncio
from collections.abc import Iterable
from copy import copy

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from tq.telemetry.metrics_server import MetricsPage, page_for

SLICE_SAMPLES = 400
"""How many metric samples are rendered per event loop iteration, which takes about 4 ms."""
_END = b"# EOF\n"
"""The last line of an OpenMetrics page."""


async def render_in_slices(families: Iterable[Metric], accept: str) -> MetricsPage:
    """Return what `page_for` would. The families' samples must not change meanwhile."""
    parts, count = [], 0
    for family in families:
        for start in range(0, len(family.samples) or 1, SLICE_SAMPLES):
            part = copy(family)
            part.samples = family.samples[start : start + SLICE_SAMPLES]
            if count + len(part.samples) > SLICE_SAMPLES:
                count = 0
                await asyncio.sleep(0)
            count += len(part.samples)
            body = page_for(registry_of([part]), accept).body.removesuffix(_END)
            while start and body.startswith(b"#"):  # the family's description, again
                body = body.partition(b"\n")[2]
            parts.append(body)
    content_type, end = page_for(registry_of([]), accept)
    return MetricsPage(content_type, b"".join([*parts, end]))


def registry_of(families: list[Metric]) -> CollectorRegistry:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Families(families))
    return registry


class _Families(Collector):
    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families
