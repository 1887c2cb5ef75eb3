"""Fetches metrics over HTTP and parses them with the official parsers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from prometheus_client.core import Metric
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open_metrics
from prometheus_client.parser import text_string_to_metric_families as parse_plain

from tests.integration.broker.engine.harness import Engine
from tests.support.waiting import DEADLINE_S
from tq.broker.engine.reporting.slices import run_now
from tq.broker.metrics.exporter import Exporter
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.metrics.samples import DISK_BOUNDS_NS, BackupSamples, Histogram, LogSamples

Values = dict[tuple[str, frozenset[tuple[str, str]]], float]


def exporter_of(engine: Engine, observer: RequestCounters | None = None) -> Exporter:
    log = LogSamples(3, True, 7, {"node2": 4}, Histogram(DISK_BOUNDS_NS))
    counters = observer or RequestCounters()
    return Exporter(
        lambda reach: {"default": engine.backend.measures()},
        lambda: log,
        counters,
        node_id="node1",
        disk=lambda: (900, 100),
        backups=lambda: BackupSamples(5_000, 1_000, 0),
        certificates=lambda: {"raft.tls_ca": 9},
    )


def rendered(exporter: Exporter, accept: str = "") -> bytes:
    """Render a page without letting the loop turn."""
    return run_now(exporter.render_for(accept, "").__await__()).body


def families(exporter: Exporter) -> dict[str, Metric]:
    """Return metric families by name, checking that both formats have the same ones."""
    plain = {family.name: family for family in parse_plain(rendered(exporter).decode())}
    page = rendered(exporter, "application/openmetrics-text")
    assert {family.name for family in parse_open_metrics(page.decode())} == plain.keys()
    return plain


def values(found: Iterable[Metric]) -> Values:
    """(sample, labels) -> value."""
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in found
        for sample in family.samples
    }


def value(found: Values, name: str, **labels: str) -> float:
    return found[name, frozenset(labels.items())]


async def http_request(port: int, request: bytes) -> tuple[str, dict[str, str], bytes]:
    """Send one request on a new connection. Return the status line, headers and body."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(request)
        return await read_response(reader)
    finally:
        writer.close()


async def read_response(reader: asyncio.StreamReader) -> tuple[str, dict[str, str], bytes]:
    async with asyncio.timeout(DEADLINE_S):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        status, *lines = head.strip().split("\r\n")
        headers = {name.lower(): text for name, _, text in (line.partition(": ") for line in lines)}
        return status, headers, await reader.readexactly(int(headers["content-length"]))
