"""The comparison's tables, chart and page."""

from xml.etree import ElementTree

import pytest

from benchmarks.peers import report
from benchmarks.peers.systems import SYSTEMS
from benchmarks.peers.trial import Trial
from benchmarks.peers.workloads import WORKLOADS
from tests.support.paths import ROOT

ALL, NAMES = list(SYSTEMS.values()), list(WORKLOADS)
RESULTS = {trial: [90, 100, 120] for trial in report.plan(ALL, NAMES)} | {
    Trial("repid", "drain", "io"): [2500] * 3
}


def test_the_table_gives_medians_and_their_spread():
    row = "| Repid | default | 100 ±20% | 2,500 ±0% | 100 ±20% | 100 ±20% |"
    assert row in report.results_table(ALL, NAMES, RESULTS).splitlines()


def test_exactly_the_figures_above_tqs_are_losses():
    assert report.losses(ALL, NAMES, RESULTS).splitlines()[2:] == [
        "| 10 ms of I/O, default | Repid (25.00 times) |"
    ]


def test_the_chart_labels_every_drain():
    texts = list(ElementTree.fromstring(report.draw_chart(ALL, RESULTS)).itertext())
    assert (texts.count("100"), texts.count("2,500")) == (len(ALL) * len(NAMES) * 2 - 1, 1)


def test_a_run_replaces_only_the_generated_part_of_the_page():
    page = (ROOT / "docs" / "comparison.md").read_text()
    updated = report.replace_generated(report.replace_generated(page, "stale figures"), "new figures")
    assert "new figures" in updated and "stale figures" not in updated
    assert updated.partition(report.END)[2] == page.partition(report.END)[2]
    with pytest.raises(ValueError, match="must contain"):
        report.replace_generated("# Comparison", "figures")
