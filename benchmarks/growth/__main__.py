"""Runs every operation against a usual state and against one ten times as large in every dimension.

Stream values, readers, stored logs, releases, closed keys, compensations and namespaces each have a state of
their own. Select one with a pattern such as `^readers`.

The engine runs in this process on a real store, with a log in memory. Replies and pushes are encoded, but
there are no sockets. Costs are thread CPU time, the least of some rounds. The stall is the longest iteration
of the event loop or job of the disk thread. The garbage collector is off, since its pauses fall at random.

Neither the stall nor the CPU per item may more than double, and no stall may last a heartbeat interval.
"""

import argparse
import gc
import sys
import tempfile
from pathlib import Path

from benchmarks.growth.comparison import GROWTH_MAX, Growth, compare
from benchmarks.growth.meter import CpuTime
from benchmarks.growth.state import Sizes
from benchmarks.harness import SCRATCH
from tq.telemetry import logs

USUAL = Sizes(
    tasks=10_000,
    queues=2_000,
    types=2_000,
    keys=9_900,
    overrides=90,
    schedules=4_900,
    steps=900,
    subscribers=100,
    history=10_000,
    served=100,
    leases=1_000,
    values=90_000,
    readers=100,
    attempts=10,
    releases=5,
    closed=2_000,
    compensations=900,
    namespaces=9,
)
"""Ten times this is about what the default limits allow."""
BATCH = 200
MS = 1_000_000
HEARTBEAT_NS = 100 * MS
STALL_FLOOR_NS, TOTAL_FLOOR_NS = 10 * MS, 1 * MS
"""Anything smaller is noise."""
HEADER = (
    "| case | stall (ms) | at ten times | ratio | CPU per item (µs) | at ten times | ratio | verdict |\n"
    "|---|--:|--:|--:|--:|--:|--:|---|"
)


def _is_met(growth: Growth) -> bool:
    ratio = max(growth.of_stall(STALL_FLOOR_NS), growth.per_item(TOTAL_FLOOR_NS))
    return ratio <= GROWTH_MAX and growth.large.stall < HEARTBEAT_NS


def _row(growth: Growth) -> str:
    costs = growth.usual, growth.large
    figures = [
        *(cost.stall / MS for cost in costs),
        growth.of_stall(STALL_FLOOR_NS),
        *(cost.total / cost.items / 1_000 for cost in costs),
        growth.per_item(TOTAL_FLOOR_NS),
    ]
    cells = growth.name, *(f"{figure:,.1f}" for figure in figures), "ok" if _is_met(growth) else "MISS"
    return f"| {' | '.join(cells)} |"


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("pattern", nargs="?", default="", help="a regular expression that selects cases")
    parser.add_argument("--rounds", type=int, default=3, help="rounds per case (default: %(default)s)")
    options = parser.parse_args()
    SCRATCH.mkdir(parents=True, exist_ok=True)
    logs.configure("critical", "text", sys.stderr)  # the failures are intended
    gc.disable()
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        results = compare(
            Path(directory), CpuTime(), USUAL, batch=BATCH, rounds=options.rounds, pattern=options.pattern
        )
    print(HEADER, *map(_row, results), sep="\n")
    return 0 if all(map(_is_met, results)) else 1


if __name__ == "__main__":
    raise SystemExit(main())
