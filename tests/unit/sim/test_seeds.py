"""The first simulator seeds. `tests/faults/sim` runs the rest, and `make sim` runs longer ones."""

from __future__ import annotations

from collections.abc import Callable

from tests.sim.seed_checks import check_seeds


def test_first_seeds_violate_no_invariant(record_property: Callable[[str, object], None]) -> None:
    check_seeds(1, record_property)
