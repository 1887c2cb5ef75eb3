"""The first simulator seeds. `tests/faults/sim` runs the rest, and `make sim` runs longer ones."""

from collections.abc import Callable

from tests.sim.hardened import HARDENED
from tests.sim.run import run
from tests.sim.schedule import short_schedule
from tests.sim.seed_checks import check, check_seeds


def test_first_seeds_violate_no_invariant(record_property: Callable[[str, object], None]) -> None:
    check_seeds(1, record_property)


def test_a_cluster_that_stays_at_its_first_version_goes_quiet() -> None:
    """Too little happens in this run to raise the version, so every request to prefetch is refused."""
    check(run(short_schedule(539694424269), HARDENED))
