"""The cluster's invariants hold when nodes return with older or empty disks."""

import pytest

from tests.sim.hardened import HARDENED
from tests.sim.run import run
from tests.sim.schedule import Fault, Options, Schedule
from tests.sim.seed_checks import check

OPTIONS = Options(seconds=6.0, latency=(0.0005, 0.003), rate=5.0, workers=1, forms_with_all=True)


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize(
    ("kind", "outcome"), [("old_disk", "old disks named"), ("lose_disk", "disks replaced")]
)
def test_one_node_recovers_but_a_wiped_majority_acknowledges_nothing(nodes, kind, outcome):
    report = run(Schedule(1, OPTIONS._replace(nodes=nodes), (Fault(3.0, kind, 0, 1, 1.0),)), HARDENED)

    check(report)
    assert report.coverage[outcome] == report.coverage["majorities wiped"] == 1
