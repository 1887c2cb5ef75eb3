"""Finds the programs that behave differently on two versions, and the changes that explain it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from tests.differential.observations import Observation
from tests.differential.programs import Program


class Change(NamedTuple):
    """An intended change of behaviour.

    aspects: the fields of an observation that it may alter.
    matches: takes a program, and what that did before and after the change.
    """

    name: str
    reason: str
    aspects: tuple[str, ...]
    matches: Callable[[Program, Observation, Observation], bool]


class Difference(NamedTuple):
    program: Program
    before: Observation
    after: Observation

    @property
    def aspects(self) -> list[str]:
        return [
            name for name in Observation._fields if getattr(self.before, name) != getattr(self.after, name)
        ]

    def shows(self, change: Change) -> bool:
        return not set(change.aspects).isdisjoint(self.aspects) and change.matches(*self)

    def is_explained_by(self, changes: Sequence[Change]) -> bool:
        explained = {aspect for change in changes if self.shows(change) for aspect in change.aspects}
        return explained.issuperset(self.aspects)

    def __str__(self) -> str:
        lines = [str(self.program)]
        for aspect in self.aspects:
            lines += [
                f"  {aspect}",
                f"    - {getattr(self.before, aspect)}",
                f"    + {getattr(self.after, aspect)}",
            ]
        return "\n".join(lines)


def compare(before: Mapping[Program, Observation], after: Mapping[Program, Observation]) -> list[Difference]:
    return [Difference(each, before[each], after[each]) for each in before if before[each] != after[each]]
