"""The simulator seeds after those in `tests/unit/sim`. Their coverage is printed after the test run."""

import pytest

from tests.sim.seed_checks import SHARE, check_seeds

SEEDS = 300


@pytest.mark.parametrize("first", range(SHARE + 1, SEEDS + 1, SHARE))
def test_seeds_violate_no_invariant(first, campaign_seed, record_property):
    check_seeds((campaign_seed - 1) * SEEDS + first, record_property)
