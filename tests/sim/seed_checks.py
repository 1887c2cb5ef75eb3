"""Fails a test with the schedule and the violations of a simulated run."""

from collections.abc import Callable

from tests.sim.campaign import Totals
from tests.sim.hardened import HARDENED
from tests.sim.run import Report, run
from tests.sim.schedule import short_schedule

SHARE = 30
"""Seeds per test."""
ALWAYS_COVERED = ("resets", "membership changes", "idle restarts")
"""Reached by every share of seeds. `test_hardened` targets the rarer situations."""
KINDS = ("kill", "power", "isolate", "transfer", "compact", "pause")
"""The kinds of fault in the runs of the key-value store and of workflows."""


def check(report: Report) -> None:
    assert not report.violations, "\n".join(
        [f"seed {report.schedule.seed}, {report.schedule.options}"]
        + [str(fault) for fault in report.schedule.faults]
        + [str(violation) for violation in report.violations]
    )


def check_seeds(first: int, record_property: Callable[[str, object], None]) -> None:
    totals = Totals()
    for seed in range(first, first + SHARE):
        report = run(short_schedule(seed), HARDENED)
        check(report)
        totals.add(report)

    for name, count in {**totals.numbers(), **totals.faults, **totals.coverage}.items():
        record_property(f"sim: {name}", count)
    assert totals.acknowledged > SHARE
    assert [name for name in ALWAYS_COVERED if not totals.coverage[name]] == []
