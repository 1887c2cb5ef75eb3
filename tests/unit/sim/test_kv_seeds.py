"""The key-value store and topics under faults. `make sim` runs them with every seed."""

from collections import Counter

from tests.sim.hardened import HARDENED
from tests.sim.run import run
from tests.sim.schedule import Options, Schedule, from_seed
from tests.sim.seed_checks import KINDS, check
from tq.broker.engine.kv.watches import KeyWatches


def schedule(seed):
    return from_seed(seed, seconds=10.0, kinds=KINDS).with_kv()


def test_seeds_violate_no_invariant():
    counts = Counter()
    for seed in range(1, 4):
        report = run(schedule(seed), HARDENED)
        check(report)
        counts += report.counts

    assert counts["kv puts"] > 30
    assert counts["kv reads"] > 10


def test_checker_notices_a_watch_that_misses_changes(monkeypatch):
    monkeypatch.setattr(KeyWatches, "notify", lambda *_: None)
    quiet = Schedule(1, Options(seconds=5.0, rate=1.0, workers=1), ()).with_kv()

    assert "I19 watch is behind" in run(quiet, HARDENED).kinds
