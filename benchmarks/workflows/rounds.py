"""Runs two measurements in turn, so that a change in the machine's speed affects both."""

from collections.abc import Callable
from typing import NamedTuple

from benchmarks.harness import Row, Target, median


class Comparison(NamedTuple):
    """The figures of two measurements, one per round."""

    numerators: list[float]
    denominators: list[float]

    def row(self, target: Target, unit: str, how: str) -> Row:
        """Report the ratio of the medians."""
        numerator, denominator = map(median, self)
        ratios = [one / other for one, other in zip(*self, strict=True)]
        spread = f"rounds from {min(ratios):.2f} to {max(ratios):.2f}"
        figures = f"{numerator:,.0f} against {denominator:,.0f} {unit}, {spread}"
        return Row(target, numerator / denominator, f"{figures}; {how}")


def alternate(numerator: Callable[[], float], denominator: Callable[[], float], rounds: int) -> Comparison:
    comparison = Comparison([], [])
    for _ in range(rounds):
        comparison.denominators.append(denominator())
        comparison.numerators.append(numerator())
    return comparison
