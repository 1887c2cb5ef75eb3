"""Turns the samples of both sides into rows of a Markdown table."""

from collections.abc import Sequence
from statistics import median

from benchmarks.pages import rounded

Samples = list[Sequence[float]]
"""One side's samples in the order they were taken, each with one figure per title."""


def format_rows(titles: Sequence[str], old: Samples, new: Samples, samples_per_round: int) -> list[str]:
    """Each ratio divides two samples of the same turn. The range is that of the rounds' median ratios."""
    rows = []
    for column, title in enumerate(titles):
        before = [sample[column] for sample in old]
        after = [sample[column] for sample in new]
        ratios = [ours / theirs for ours, theirs in zip(after, before, strict=True)]
        firsts = range(0, len(ratios), samples_per_round)
        by_round = [median(ratios[first : first + samples_per_round]) for first in firsts]
        rows.append(
            f"| {title} | {rounded(median(before))} | {rounded(median(after))} | {median(ratios):.2f} "
            f"| {min(by_round):.2f} to {max(by_round):.2f} |"
        )
    return rows
