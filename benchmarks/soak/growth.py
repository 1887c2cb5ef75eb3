"""Decides whether a measure keeps growing. It does no I/O.

The first quarter of a run is warm-up. A measure's level in a quarter is the median of its samples, so a burst
or a restart does not count. The last quarter's level may exceed the second quarter's by the measure's
tolerance, and no more. Disk use and open files rise and fall with RocksDB's compactions, whose cycle can
outlast a quarter, so they have grown only if the last level is also above the second quarter's peak.
"""

from collections.abc import Iterable
from statistics import median
from typing import NamedTuple

SAMPLES_MIN = 5
"""With fewer in a quarter, the process was not running, and the measure fails."""


class Tolerance(NamedTuple):
    """The growth that is allowed: a share of the earlier level, or an amount if that is more."""

    share: float
    amount: float = 0
    is_cyclic: bool = False


MEMORY = "memory (MB)"
DESCRIPTORS = "descriptors"
THREADS = "threads"
DISK = "disk (MB)"
LATENCY = "submit p99 (ms)"
TOLERANCES = {
    MEMORY: Tolerance(0.1),
    DESCRIPTORS: Tolerance(0.1, 4, is_cyclic=True),
    THREADS: Tolerance(0.1, 2),
    DISK: Tolerance(0.3, 1, is_cyclic=True),
    LATENCY: Tolerance(0.3, 5),
}


class Sample(NamedTuple):
    """at_s: the time since the load began."""

    process: str
    measure: str
    at_s: float
    value: float


class Verdict(NamedTuple):
    """levels: that of each quarter, or None if it has too few samples. problem: empty if it has passed."""

    process: str
    measure: str
    levels: tuple[float | None, ...]
    problem: str


def judge(samples: Iterable[Sample], run_s: float) -> list[Verdict]:
    """Return a verdict for each measure of each process. Samples from after the run are left out."""
    quarters: dict[tuple[str, str], list[list[float]]] = {}
    for process, measure, at_s, value in samples:
        values = quarters.setdefault((process, measure), [[], [], [], []])
        if 0 <= at_s < run_s:
            values[int(4 * at_s / run_s)].append(value)
    return [_verdict(process, measure, values) for (process, measure), values in quarters.items()]


def _verdict(process: str, measure: str, quarters: list[list[float]]) -> Verdict:
    levels = tuple(median(values) if len(values) >= SAMPLES_MIN else None for values in quarters)
    _, second, _, last = levels
    tolerance = TOLERANCES[measure]
    peak = max(quarters[1], default=0) if tolerance.is_cyclic else 0
    problem = ""
    if second is None or last is None:
        problem = f"{process}: {measure} has too few samples"
    elif last > max(second + max(second * tolerance.share, tolerance.amount), peak):
        problem = f"{process}: {measure} grew from {second:,.1f} to {last:,.1f}"
    return Verdict(process, measure, levels, problem)
