"""Flow control through failovers, snapshots and worker deaths. `make sim` runs it with every seed."""

import pytest

from tests.sim.hardened import HARDENED
from tests.sim.run import run
from tests.sim.schedule import from_seed
from tests.sim.seed_checks import check
from tq.broker.machine.flow.keys import Key
from tq.broker.machine.machine import Machine


def schedule(seed):
    return from_seed(seed, seconds=10.0).with_flow()


@pytest.mark.parametrize("seed", [1, 2])
def test_seeds_violate_no_invariant(seed):
    check(run(schedule(seed), HARDENED))


def test_checker_notices_an_exceeded_limit(monkeypatch):
    monkeypatch.setattr(Key, "admits", lambda key, _: not key.is_throttled)
    monkeypatch.setattr(Machine, "check", lambda _: None)

    assert "a limit is exceeded" in str(run(schedule(1).keep(()), HARDENED).violations)
