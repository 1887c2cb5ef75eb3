"""The intended differences between the last release and the tree. Any other fails the test.

Add a row only for a change that the changelog describes, and match no more than it alters. Each predicate
takes a program or a scenario, what it does on the release, and what it does on the tree. Empty the table when
a release is pinned.
"""

from __future__ import annotations

from tests.differential.comparison import Change
from tests.differential.scenarios.scripts import ScriptScenario


def _restored(test: str, documented: str) -> Change:
    return Change(
        test,
        "It passed on 0.5.0, and 0.6.0 broke it.",
        ("passes",),
        lambda scenario, before, after: scenario.test == test and after.passes,
        ScriptScenario,
        documented,
    )


ACCEPTED: tuple[Change, ...] = (
    _restored("agent_retry", "A deploy no longer parks an agent that waits for a retry"),
    _restored("stored_value", "`astream()` yields stored values at once"),
    _restored("zero_fraction", "`tq-admin` accepts a time with a fraction of zero"),
    _restored("last_time", "a search's bound in the year 9999"),
)
