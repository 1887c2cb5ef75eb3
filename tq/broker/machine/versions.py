"""Cluster versions, which decide the commands, row layouts and rules in force. See `DESIGN.md`."""

from __future__ import annotations

from tq.errors import Unsupported

BASE_VERSION = 1
"""The version of tq 0.1.0, and of any log that has not raised it."""
SUPPORTED_VERSION = 3
"""The highest version that this release can apply."""
DURABLE_TASKS_VERSION = 3
"""Adds compensations and the rules for durable tasks that `DESIGN.md` lists."""


def require_supported(version: int) -> None:
    """Raise Unsupported if this release cannot read data of the given cluster version."""
    if version > SUPPORTED_VERSION:
        raise Unsupported(
            f"the data is at cluster version {version}, but this release of tq supports up to"
            f" {SUPPORTED_VERSION}; upgrade this node"
        )
