"""The comparison's tables and chart."""

from xml.etree import ElementTree

from benchmarks.peers import report
from benchmarks.peers.systems import SYSTEMS
from benchmarks.peers.trial import Trial
from benchmarks.peers.workloads import WORKLOADS

ALL, NAMES = list(SYSTEMS.values()), list(WORKLOADS)
RESULTS = {trial: [90, 100, 120] for trial in report.plan(ALL, NAMES)} | {
    Trial("repid", "drain", "io"): [2500] * 3,
    Trial("celery", "latency"): [50] * 3,
    Trial("taskiq", "latency"): [400] * 3,
}


def test_the_table_gives_medians_and_their_spread():
    row = "| Repid | default | 2,500 ±0% | 100 ±20% | 100 ±20% |"
    assert row in report.backlog_table(ALL, NAMES, RESULTS).splitlines()
    assert "| Celery | 1 | 100 ±20% | 50 ±0% |" in report.single_tasks_table(ALL, RESULTS).splitlines()


def test_exactly_the_figures_better_than_tqs_are_losses():
    assert report.losses(ALL, NAMES, RESULTS).splitlines()[2:] == [
        "| tasks with 20 ms of I/O; tq's settings: default | Repid (25.00) |",
        "| tasks with 20 ms of I/O; tq's settings: default, `async def` | Repid (25.00) |",
        "| tasks with 20 ms of I/O; tq's settings: all cores | Repid (25.00) |",
        "| tasks with 20 ms of I/O; tq's settings: all cores, `async def` | Repid (25.00) |",
        "| ms from send to start | Celery (2.00) |",
    ]


def test_a_better_median_within_the_spread_is_no_loss():
    overlapping = {Trial("dramatiq", "send"): [115, 150, 160], Trial("repid", "latency"): [40, 50, 95]}

    assert report.losses(ALL, NAMES, RESULTS | overlapping) == report.losses(ALL, NAMES, RESULTS)


def test_the_chart_labels_every_drain():
    texts = list(ElementTree.fromstring(report.draw_chart(ALL, RESULTS)).itertext())
    assert (texts.count("100"), texts.count("2,500")) == ((2 * len(ALL) + 1) * len(NAMES) - 1, 1)
