"""Reliable cancellation of asyncio tasks that call third-party libraries."""

import asyncio
from collections.abc import Iterable

RECANCEL_SECONDS = 0.5
"""Time a task gets to clean up before it is cancelled again."""


async def cancel_all(tasks: Iterable[asyncio.Task[object]]) -> None:
    """Cancel tasks repeatedly until they finish, without retrieving their exceptions.

    On Python 3.11, `wait_for` (used by redis-py and aiormq) can swallow a cancellation.
    """
    pending = set(tasks)
    while pending:
        for task in pending:
            task.cancel()
        _, pending = await asyncio.wait(pending, timeout=RECANCEL_SECONDS)
