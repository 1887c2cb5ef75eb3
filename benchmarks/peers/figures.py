"""Summarize the figures of several rounds."""

from collections.abc import Sequence

from benchmarks.harness import median
from benchmarks.pages import rounded


def format_figure(values: Sequence[float]) -> str:
    middle = median(values)
    spread = max(abs(value - middle) for value in values) / middle
    return f"{rounded(middle)} ±{spread:.0%}" if len(values) > 1 else rounded(middle)


def describe_rounds(rounds: int) -> str:
    """Tell the reader what `format_figure` shows."""
    return (
        f"the median of {rounds} rounds ± the largest deviation from it" if rounds > 1 else "from one round"
    )
