"""Finds the programs that behave differently on two versions, and the changes that explain it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from tests.differential.programs import Program
from tests.differential.scenarios.dimensions import Scenario

Observations = Mapping[Program | Scenario, Any]
"""What each program or scenario did on one version, as a named tuple of its family."""


class Change(NamedTuple):
    """A known change of behaviour.

    aspects: the fields of an observation that it may alter.
    matches: takes a program, and what that did before and after the change.
    family: the class of the programs or scenarios that it applies to.
    documented: for an accepted change, the bold words that begin its entry in the changelog.
    """

    name: str
    reason: str
    aspects: tuple[str, ...]
    matches: Callable[[Any, Any, Any], bool]
    family: type = Program
    documented: str = ""


class Difference(NamedTuple):
    program: Program | Scenario
    before: Any
    after: Any

    @property
    def aspects(self) -> list[str]:
        return [
            name for name in self.before._fields if getattr(self.before, name) != getattr(self.after, name)
        ]

    def shows(self, change: Change) -> bool:
        if not isinstance(self.program, change.family):
            return False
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


def compare(before: Observations, after: Observations) -> list[Difference]:
    """Leaves out the scenarios that one of the versions is too old to run."""
    pairs = [Difference(each, before[each], after[each]) for each in before if each in after]
    return [each for each in pairs if each.aspects]


def describe(differences: Sequence[Difference]) -> str:
    return "\n\n".join(map(str, differences))
