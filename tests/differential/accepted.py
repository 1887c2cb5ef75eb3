"""The intended differences between the last release and the tree. Any other fails the test.

Add a row only for a change that the changelog describes, and match no more than it alters. Each predicate
takes a program or a scenario, what it does on the release, and what it does on the tree. Empty the table when
a release is pinned.
"""

from __future__ import annotations

from tests.differential.comparison import Change

ACCEPTED: tuple[Change, ...] = ()
