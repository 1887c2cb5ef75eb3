"""Ending asyncio tasks that run other people's libraries."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

RECANCEL_SECONDS = 0.5
"""What a task has to clean up in before it is cancelled once more."""


async def cancel_all(tasks: Iterable[asyncio.Task[object]]) -> None:
    """Cancel until they have ended: on Python 3.11 `wait_for`, which redis-py and aiormq use, may swallow a cancellation.

    What they raise is left with them.
    """
    pending = set(tasks)
    while pending:
        for task in pending:
            task.cancel()
        _, pending = await asyncio.wait(pending, timeout=RECANCEL_SECONDS)
