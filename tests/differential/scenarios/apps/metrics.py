"""A task that counts its calls with prometheus-client, in an App that may serve the metrics itself."""

from __future__ import annotations

from typing import Any

from prometheus_client import Counter, Histogram, start_http_server

import tq
from tests.differential.journal import Journal

SAMPLES = {"counter": "invoices_total", "histogram": "invoice_pages_count"}
"""By kind of metric, the sample that has the number of calls."""
INVOICES = Counter("invoices", "Invoices sent.")
PAGES = Histogram("invoice_pages", "Pages of an invoice.")


def register(app: tq.App, scenario: Any, journal: Journal) -> Any:
    @app.on_startup
    def serve_metrics() -> None:
        if scenario.served_by != "worker":
            server, _thread = start_http_server(0, addr="127.0.0.1")
            journal.record("port", server.server_port)

    @app.task(name=scenario.name, queue=scenario.name, kind=scenario.executor)
    def send_invoice() -> None:
        if scenario.metric == "counter":
            INVOICES.inc()
        else:
            PAGES.observe(2)

    return send_invoice
