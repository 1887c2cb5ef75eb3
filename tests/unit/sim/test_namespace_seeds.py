"""Namespaces under faults. `make sim` runs them with every seed."""

from collections import Counter

from tests.sim.hardened import HARDENED
from tests.sim.run import run
from tests.sim.schedule import Options, Schedule, from_seed
from tests.sim.seed_checks import check
from tq.broker.storage.memory import MemoryStore

KINDS = ("kill", "power", "power_all", "isolate", "compact", "lose_disk")


def schedule(seed):
    return from_seed(seed, seconds=10.0, kinds=KINDS).with_namespaces()


def test_seeds_violate_no_invariant():
    counts = Counter()
    for seed in (2, 6, 11):
        report = run(schedule(seed), HARDENED)
        check(report)
        counts += report.counts + report.coverage

    assert counts["submits in namespaces"] > 30
    assert counts["namespaces deleted"] > 2
    assert counts["snapshots installed"] > 0


def test_checker_notices_the_rows_of_a_deleted_namespace(monkeypatch):
    monkeypatch.setattr(MemoryStore, "_deletions", lambda *_: [])
    quiet = Schedule(2, Options(seconds=12.0, rate=10.0, workers=1), ()).with_namespaces()

    assert "I26 a deleted namespace is left" in run(quiet, HARDENED).kinds
