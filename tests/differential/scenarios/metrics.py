"""Tasks count their work in the application's own metrics, and every port that serves metrics is scraped."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from tests.differential.scenarios.apps.metrics import SAMPLES, register
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.site import Site
from tests.support.worker_processes import fetch

TASKS = 5


@dataclass(frozen=True)
class MetricsScenario(Scenario):
    """Each task adds one to a metric in prometheus-client's default registry.

    served_by: the App's own call of `start_http_server`, the worker's `--metrics-port`, or both.
    """

    family = "metrics"
    count = 4

    executor: Literal["thread", "process"]
    metric: Literal["counter", "histogram"]
    served_by: Literal["app", "worker", "both"]


class MetricsOutcome(NamedTuple):
    """The metric's total at each port. None if that port is closed, or does not have the metric."""

    app_port: float | None
    worker_port: float | None


def play(site: Site, scenarios: list[MetricsScenario]) -> list[MetricsOutcome]:
    (scenario,) = scenarios
    task = register(site.create_app(), scenario, site.journal(scenario))
    site.install_code()
    has_worker_port = scenario.served_by != "app"
    arguments = ("--metrics-host", "127.0.0.1", "--metrics-port", "0") if has_worker_port else ()
    worker = site.start_worker(*arguments)
    for _ in range(TASKS):
        site.wait_for_fate(scenario, task.send())
    app_total = None
    worker_total = None
    if scenario.served_by != "worker":
        app_total = _scrape(site.wait_for_record(scenario, "port"), scenario)
    if has_worker_port:
        port = worker.wait_for_event("metrics")["port"]
        # A worker that serves the metric learns the counts of its child processes a little later.
        site.wait(scenario, "the count of every task", lambda: _scrape(port, scenario) not in range(TASKS))
        worker_total = _scrape(port, scenario)
    return [MetricsOutcome(app_total, worker_total)]


def _scrape(port: object, scenario: MetricsScenario) -> float | None:
    families = text_string_to_metric_families(fetch(f"http://127.0.0.1:{port}/metrics"))
    name = SAMPLES[scenario.metric]
    values = [sample.value for family in families for sample in family.samples if sample.name == name]
    return sum(values) if values else None
