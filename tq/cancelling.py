"""Reliable cancellation of asyncio tasks that call third-party libraries."""

import asyncio
from collections.abc import Iterable

RECANCEL_SECONDS = 0.5
"""Time a task gets to clean up before it is cancelled again."""


async def cancel_all(tasks: Iterable[asyncio.Task[object]]) -> None:
    """Cancel tasks repeatedly until they finish, without retrieving their exceptions.

    A library's cleanup or reconnection can swallow one cancellation.
    """
    pending = set(tasks)
    while pending:
        for task in pending:
            task.cancel()
        _, pending = await asyncio.wait(pending, timeout=RECANCEL_SECONDS)
