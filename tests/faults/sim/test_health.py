"""The cluster works around a node whose disk hangs, limps or returns corrupt data."""

import pytest

from tests.sim.hardened import HARDENED
from tests.sim.run import run
from tests.sim.schedule import LEADER, Fault, Options, Schedule, short_schedule
from tests.sim.seed_checks import check
from tq.broker.replication.raft.leader import LeaderRequests

OPTIONS = Options(seconds=14.0, latency=(0.0005, 0.003), rate=10.0, workers=1, has_health=True)
SEEDS = range(2)
SLOW_LIMP_SEED = 2
"""Its limping disk is slow enough to delay submits."""


def run_one(seed, kind, node=LEADER):
    report = run(Schedule(seed, OPTIONS, (Fault(3.0, kind, node, 0, 11.0),)), HARDENED)
    check(report)
    assert report.faults == {kind: 1}
    return report


def slow_share(report):
    return sum(wait > 0.25 for wait in report.waits) / len(report.waits)


@pytest.mark.parametrize("seed", [*SEEDS, SLOW_LIMP_SEED])
def test_a_limping_leader_hands_over_once(seed):
    report = run_one(seed, "limping_disk")
    assert slow_share(report) < 0.4
    assert report.terms == 2


def test_without_the_handover_a_limping_leader_delays_most_submits(monkeypatch):
    monkeypatch.setattr(LeaderRequests, "resign", lambda self, unfit: None)
    assert slow_share(run_one(SLOW_LIMP_SEED, "limping_disk")) > 0.6


@pytest.mark.parametrize("seed", SEEDS)
def test_a_hung_disk_is_reported_and_another_node_leads(seed):
    report = run_one(seed, "hung_disk")
    assert report.coverage["stalls reported"]
    assert slow_share(report) < 0.4


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_that_reads_corrupt_data_hands_over_and_resyncs(seed):
    report = run_one(seed, "corrupt_read")
    assert report.coverage["resyncs after a bad read"] == report.coverage["disks replaced"] == 1
    assert slow_share(report) < 0.1


def test_a_jump_of_the_leaders_clock_is_held_back():
    assert run_one(0, "clock_jump").coverage["clock jumps held back"]


@pytest.mark.parametrize("seed", range(8))
def test_health_tells_the_truth_among_other_faults(seed):
    check(run(short_schedule(seed).with_health(), HARDENED))
