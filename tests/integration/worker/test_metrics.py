"""The worker's Prometheus metrics and its probes."""

import asyncio
import re
import threading
from contextlib import contextmanager

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.openmetrics import parser as open_metrics
from prometheus_client.parser import text_string_to_metric_families as parse

from tests.integration.telemetry.scrapes import http_request, value, values
from tests.integration.worker.broker_double import BrokerDouble
from tests.integration.worker.harness import running_worker
from tests.support.paths import ROOT
from tests.support.waiting import async_wait_until
from tq.app.app import App
from tq.app.values.serialization import pack_arguments
from tq.errors import BrokerUnavailable
from tq.messages import Register
from tq.telemetry import metrics_server
from tq.worker.metrics import application as app_metrics
from tq.worker.metrics.exporter import WorkerMetrics
from tq.worker.runtime import WorkerOptions

NO_ARGUMENTS = pack_arguments((), {}, of="test")
PAGE = ROOT / "docs/reference/metrics.md"


def exported(registry: CollectorRegistry) -> str:
    return metrics_server.render(registry).decode()


async def test_attempts_are_counted_by_type_and_cause() -> None:
    app = App()

    @app.task(name='odd "name"')
    async def odd() -> None: ...

    async with running_worker(app, WorkerOptions()) as it:
        await it.broker.settlement(it.broker.submit('odd "name"', NO_ARGUMENTS))
        text = exported(WorkerMetrics(lambda: it.worker.counts, it.worker.totals).registry)

    found = values(parse(text))
    assert value(found, "tq_worker_tasks_total", task_type='odd "name"', cause="done") == 1
    assert value(found, "tq_worker_slots") == 4
    assert value(found, "tq_worker_connected") == 1


async def test_a_worker_with_a_metrics_port_serves_them_there() -> None:
    app = App()

    @app.task(name="job")
    async def job() -> None: ...

    async with running_worker(app, WorkerOptions(metrics_port=0)) as it:
        await it.broker.settlement(it.broker.submit("job", NO_ARGUMENTS))
        server = it.worker._metrics
        assert server is not None
        status, _, body = await http_request(server.port, b"GET /metrics HTTP/1.1\r\n\r\n")
        assert status == "HTTP/1.1 200 OK"
        assert b"tq_worker_connected 1.0" in body


async def test_a_worker_is_ready_only_while_it_is_registered_and_not_draining() -> None:
    app, broker, started = App(), BrokerDouble(), []

    @app.task(name="endless")
    async def endless() -> None:
        started.append(True)
        await asyncio.Event().wait()

    def refuse_registrations(request):
        return BrokerUnavailable("no leader") if isinstance(request, Register) else None

    async def answers(status: int, path: str = "/readyz") -> bool:
        line, _, _ = await http_request(it.worker._metrics.port, f"GET {path} HTTP/1.1\r\n\r\n".encode())
        return line.startswith(f"HTTP/1.1 {status} ")

    broker.refuse = refuse_registrations
    options = WorkerOptions(metrics_host="127.0.0.1", metrics_port=0, grace_s=600)
    async with running_worker(app, options, broker) as it:
        assert await answers(503) and await answers(200, "/metrics")
        broker.refuse = lambda _: None
        await async_wait_until(lambda: answers(200), every=0.02)

        broker.refuse = refuse_registrations
        broker.drop_connections()
        await async_wait_until(lambda: answers(503), every=0.02)
        broker.refuse = lambda _: None
        await async_wait_until(lambda: answers(200), every=0.02)

        broker.submit("endless", NO_ARGUMENTS)
        await async_wait_until(lambda: bool(started))
        it.worker.drain()
        assert await answers(503) and await answers(200, "/metrics")


async def test_every_metric_is_documented() -> None:
    app = App()

    @app.task(name="job")
    async def job() -> None: ...

    async with running_worker(app, WorkerOptions()) as it:
        await it.broker.settlement(it.broker.submit("job", NO_ARGUMENTS))
        text = exported(WorkerMetrics(lambda: it.worker.counts, it.worker.totals).registry)

    names = {sample.name for family in parse(text) for sample in family.samples}
    worker = {name for name in names if name.startswith("tq_worker_")}
    assert set(re.findall(r"`(tq_worker_\w+)", PAGE.read_text())) == worker


@contextmanager
def registered(collect):
    collector = type("Custom", (), {"collect": staticmethod(collect), "describe": staticmethod(list)})()
    REGISTRY.register(collector)
    try:
        yield
    finally:
        REGISTRY.unregister(collector)


async def get(worker, path, accept="text/plain"):
    request = f"GET {path} HTTP/1.1\r\nAccept: {accept}\r\n\r\n".encode()
    status, _, body = await http_request(worker._metrics.port, request)
    assert status == "HTTP/1.1 200 OK"
    return body.decode()


def app_with_a_task():
    app = App()
    app.task(name="job")(lambda: None)
    return app


async def test_a_faulty_collector_spoils_neither_the_page_nor_the_probe(monkeypatch) -> None:
    monkeypatch.setattr(app_metrics, "COLLECT_WAIT_S", 0.05)
    may_go_on, calls = threading.Event(), []

    def collect():
        calls.append(True)
        yield GaugeMetricFamily("tq_worker_slots", "The name is taken.", 99)
        yield GaugeMetricFamily("backlog", "Rows.", 3)
        may_go_on.wait(60)
        raise ConnectionError

    with registered(collect):
        async with running_worker(app_with_a_task(), WorkerOptions(metrics_port=0)) as it:
            for _ in range(2):
                assert "tq_worker_slots 4.0" in await get(it.worker, "/metrics")
            assert (await get(it.worker, "/livez"), len(calls)) == ("alive\n", 1)

            monkeypatch.undo()
            may_go_on.set()
            page = await get(it.worker, "/metrics", "application/openmetrics-text")

    found = values(open_metrics.text_string_to_metric_families(page))
    assert (value(found, "backlog"), value(found, "tq_worker_slots")) == (3, 4)


async def test_the_largest_metric_is_left_out_of_a_snapshot_that_is_too_large(monkeypatch) -> None:
    monkeypatch.setattr(app_metrics, "SNAPSHOT_BYTES_MAX", 10_000)
    by_user = GaugeMetricFamily("by_user", "", labels=["user"])
    for user in range(1_000):
        by_user.add_metric([str(user)], 1)

    with registered(lambda: [by_user, GaugeMetricFamily("small", "", 1)]):
        names = {each.name for each in app_metrics.unpack(await app_metrics.AppMetrics().collect())}

    assert ("small" in names, "by_user" in names) == (True, False)
