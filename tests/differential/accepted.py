"""The intended differences between the last release and the tree. Any other fails the test.

Add a row only for a change that the upgrade page or the changelog describes, and match no more than it
alters. Empty the table when a release is pinned.
"""

from __future__ import annotations

from tests.differential.comparison import Change
from tests.differential.restorations import RESTORATIONS

ACCEPTED: tuple[Change, ...] = (*RESTORATIONS,)
