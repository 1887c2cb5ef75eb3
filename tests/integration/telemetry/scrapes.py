"""The metrics that a broker must export, and a scraper that uses the official parsers."""

import asyncio
from collections.abc import Iterable

from prometheus_client.core import Metric
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open_metrics
from prometheus_client.parser import text_string_to_metric_families as parse_plain

from tests.integration.broker.engine.harness import Engine, spec
from tests.support.waiting import DEADLINE_S
from tq.broker.engine.reporting.slices import run_now
from tq.broker.metrics.exporter import Exporter
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.metrics.samples import DISK_BOUNDS_NS, BackupSamples, HealthSamples, Histogram, LogSamples
from tq.messages import Alert, Cancel, Settle, SettleItem
from tq.model.task import Cause

Values = dict[tuple[str, frozenset[tuple[str, str]]], float]
CONTRACT = {
    "tq_tasks": ("counter", {"status", "task_type"}),
    "tq_tasks_pending": ("gauge", set()),
    "tq_tasks_in_progress": ("gauge", set()),
    "tq_parked_tasks": ("gauge", {"task_type"}),
    "tq_exhausted_tasks": ("gauge", {"task_type"}),
    "tq_workers_connected": ("gauge", set()),
    "tq_task_processing_duration_seconds": ("histogram", {"task_type"}),
    "tq_task_queue_wait_seconds": ("histogram", {"queue"}),
    "tq_broker_queue_depth": ("gauge", {"priority"}),
    "tq_oldest_pending_age_seconds": ("gauge", {"queue"}),
    "tq_queue_demand": ("gauge", {"queue"}),
    "tq_oldest_startable_age_seconds": ("gauge", {"queue"}),
    "tq_raft_term": ("gauge", set()),
    "tq_raft_leader": ("gauge", set()),
    "tq_raft_commit_index": ("gauge", set()),
    "tq_raft_follower_lag_entries": ("gauge", {"node"}),
    "tq_commit_seconds": ("histogram", set()),
    "tq_fsync_seconds": ("histogram", set()),
    "tq_connections": ("gauge", set()),
    "tq_rejections": ("counter", {"code"}),
}


def exporter_of(engine: Engine, observer: RequestCounters | None = None) -> Exporter:
    log = LogSamples(3, True, 7, {"node2": 4}, Histogram(DISK_BOUNDS_NS))
    counters = observer or RequestCounters()
    return Exporter(
        lambda reach: {"default": engine.backend.measures()},
        lambda: log,
        counters,
        node_id="node1",
        disk=lambda: (900, 100),
        backups=lambda: BackupSamples(5_000, 1_000, 0, 2.5, 10),
        health=lambda: HealthSamples(0.5, False, False, 0),
        certificates=lambda: {"raft.tls_ca": 9},
        alerts=lambda namespace: [Alert("worker_held", "w1", "warn", "held")],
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


async def run_some(engine: Engine) -> list[bytes]:
    """Set up two completed (one retried), one dead-lettered, one cancelled, one running, two pending."""
    ids = await engine.submit(spec(max_retries=1), spec(), spec(max_retries=0), spec())
    worker = await engine.worker(capacity=4)
    first, second, third, _ = await worker.delivered(4)
    engine.clock.advance(300)
    ends = [
        SettleItem(first.task_id, first.token, int(Cause.ERROR), b"", "no", 0),
        SettleItem(second.task_id, second.token, int(Cause.DONE), b"r"),
        SettleItem(third.task_id, third.token, int(Cause.ERROR), b"", "no"),
    ]
    await engine.call(Settle(tuple(ends)), worker)
    engine.clock.advance(10)
    [again] = await worker.delivered(1)
    await engine.call(Settle((SettleItem(again.task_id, again.token, int(Cause.DONE)),)), worker)
    [cancelled] = await engine.submit(spec("unserved", queue="mail"))
    await engine.call(Cancel(cancelled))
    ids += await engine.submit(spec("unserved", queue="mail", priority=250), spec("unserved", delay_ms=5_000))
    engine.clock.advance(2_000)
    return [*ids, cancelled]
