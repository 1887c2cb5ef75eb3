"""Finds the asyncio timeout, if any, that would cancel an asyncio task.

asyncio has no API for this, so this module follows a future's callbacks to the tasks that await it, and looks
for a timeout in their coroutines. If those internals change, it finds none. `test_step_timeouts` is the
contract test.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import CoroutineType, MethodType
from typing import Any

from tq.retry import DELAY_MS_MAX

FUTURES_MAX = 64
"""Bounds the search through the futures above a task."""


def check_soon(on_found: Callable[[bool], object]) -> None:
    """At the caller's next await, call `on_found` for each timeout around it, with whether it has expired.

    The stack of a coroutine is visible only while it is suspended.
    """
    task = asyncio.current_task()
    if task is not None:
        task.get_loop().call_soon(_check, task, on_found)


async def has_expired() -> bool:
    """Whether the caller has been cancelled by a timeout."""
    found: list[bool] = []
    check_soon(found.append)
    await asyncio.sleep(0)
    return any(found)


def _check(task: asyncio.Task[Any], on_found: Callable[[bool], object]) -> None:
    futures: list[asyncio.Future[Any]] = [task]
    for future in futures:
        if isinstance(future, asyncio.Task):
            for is_expired in _timeouts(future):
                on_found(is_expired)
        futures += [each for each in _waiters(future) if each not in futures][: FUTURES_MAX - len(futures)]


def _waiters(future: asyncio.Future[Any]) -> Iterator[asyncio.Future[Any]]:
    """Yield the futures and tasks that the end of this one advances."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        owner = getattr(callback, "__self__", None)
        candidates = [owner, getattr(owner, "_parent_task", None)]  # an awaiting task, or a TaskGroup
        if isinstance(callback, partial):  # wait_for
            candidates += callback.args
        for cell in getattr(callback, "__closure__", None) or ():  # gather, wait and shield
            with suppress(ValueError):
                candidates.append(cell.cell_contents)
        yield from (each for each in candidates if isinstance(each, asyncio.Future))


def _timeouts(task: asyncio.Task[Any]) -> list[bool]:
    found: list[bool] = []
    coroutine: object = task.get_coro()
    while isinstance(coroutine, CoroutineType) and (frame := coroutine.cr_frame) is not None:
        module, name = frame.f_globals.get("__name__"), frame.f_code.co_name
        if module == "tq.worker.invoke":
            found.clear()  # a middleware's timeout is meant for one run
        elif (
            module == "asyncio.tasks"
            and name in ("wait", "wait_for")
            and frame.f_locals["timeout"] is not None
        ):
            # Before Python 3.12, `wait_for` has a timer of its own, and cancels when it fires.
            is_cancelling = getattr(coroutine.cr_await, "__name__", "") == "_cancel_and_wait"
            found.append(is_cancelling and not task.cancelling())
        for each in gc.get_referents(coroutine):
            # `async with` leaves the bound `__aexit__` on the stack, or since Python 3.14 its instance.
            timeout = each.__self__ if type(each) is MethodType else each
            if type(timeout) is asyncio.Timeout and timeout.when() is not None:
                found.append(timeout.expired())
        coroutine = coroutine.cr_await
    return found


def elapsed_ms(began_s: float) -> int:
    """Return the time since a reading of the monotonic clock. It is at least 1, since 0 means unknown."""
    return min(max(1, round((time.monotonic() - began_s) * 1000)), DELAY_MS_MAX)
