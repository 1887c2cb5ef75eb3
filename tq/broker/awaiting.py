"""Await a callback-style function."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any


async def awaited[Result](begin: Callable[[Callable[[Result | Any], None]], None]) -> Result:
    """Call `begin(callback)` and return the callback's argument, or raise it if it is an exception.

    Cancelling the wait does not cancel the operation.
    """
    waiter: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
    begin(partial(_resolve, waiter))
    try:
        return await waiter
    finally:
        del waiter  # its exception would form a cycle with this frame


def _resolve[Result](waiter: asyncio.Future[Result], result: Any) -> None:
    if waiter.done():
        return
    if isinstance(result, Exception):
        waiter.set_exception(result)
    else:
        waiter.set_result(result)
