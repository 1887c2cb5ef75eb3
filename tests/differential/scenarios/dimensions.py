"""The base class of scenarios, and how the values of their dimensions are combined from a seed."""

from __future__ import annotations

from dataclasses import dataclass, fields
from functools import cache
from itertools import combinations
from random import Random
from typing import Any, ClassVar, Self, get_args, get_type_hints

CANDIDATES = 20
"""Each scenario is the one of this many random ones that adds the most to those before it."""


@dataclass(frozen=True)
class Scenario:
    """The base of a family. Each field that a family adds is a dimension, and is a `bool` or a `Literal`.

    family: names the scenarios, and the module in `apps` that has their tasks.
    count: how many are drawn.
    """

    family: ClassVar[str]
    count: ClassVar[int]

    number: int

    @property
    def name(self) -> str:
        """It also names the scenario's queue and its first task."""
        return f"{self.family}-{self.number}"

    @property
    def group(self) -> str:
        """Scenarios of one group share a namespace and a worker."""
        return self.name

    @property
    def is_valid(self) -> bool:
        """Whether a user could write it, and it does the same however its processes are scheduled."""
        return True

    @property
    def choices(self) -> list[tuple[str, Any]]:
        """Each dimension with its value."""
        return [(field.name, getattr(self, field.name)) for field in fields(self)[1:]]

    @classmethod
    def dimensions(cls) -> dict[str, tuple[Any, ...]]:
        types = get_type_hints(cls)
        return {field.name: get_args(types[field.name]) or (False, True) for field in fields(cls)[1:]}

    @classmethod
    @cache
    def draw(cls, seed: int) -> tuple[Self, ...]:
        """Prefer new pairs of values, then new triples, since most breaks need no more. Avoid repeats."""
        random = Random(f"{cls.family} {seed}")
        dimensions = cls.dimensions()
        sizes = (2, 3, len(dimensions))
        covered: set[tuple[Any, ...]] = set()

        def novelty(scenario: Self) -> list[int]:
            return [len(set(combinations(scenario.choices, size)) - covered) for size in sizes]

        drawn = []
        for number in range(cls.count):
            candidates: list[Self] = []
            while len(candidates) < CANDIDATES:
                candidate = cls(number, *map(random.choice, dimensions.values()))
                if candidate.is_valid:
                    candidates.append(candidate)
            drawn.append(max(candidates, key=novelty))
            for size in sizes:
                covered.update(combinations(drawn[-1].choices, size))
        return tuple(drawn)

    def __str__(self) -> str:
        return f"{self.name}: {', '.join(f'{name}={value!r}' for name, value in self.choices)}"
