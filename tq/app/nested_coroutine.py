"""Cancels a coroutine that a sync handler runs on another thread's loop, which Stopped does not reach.

The handler's thread makes the coroutine's blocking calls meanwhile. Stopped may still interrupt a call that
began before the cancellation. It interrupts no later call, because those are the coroutine's cleanup.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from weakref import WeakSet

from tq.app.running import RUNNING, RunningTask

_cancels: dict[RunningTask, Callable[[], object]] = {}
_unwinding: WeakSet[RunningTask] = WeakSet()


async def run_until_stopped(
    call: Callable[[], Awaitable[object]],
    in_handler_thread: Callable[[Callable[[], None]], Callable[[], Awaitable[None]]],
) -> object:
    """Await the call. If the current attempt is stopped, cancel the call once and then raise Stopped.

    in_handler_thread: wraps a function to run in the handler's thread, as asgiref's `sync_to_async` does.
    """
    context = RUNNING.get()
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    markers: list[asyncio.Future[None]] = []  # a loop holds its tasks only weakly

    def cancel() -> None:
        if task is not None and not task.done():
            markers.append(asyncio.ensure_future(in_handler_thread(partial(_unwinding.add, context))()))
            task.cancel()

    _cancels[context] = partial(loop.call_soon_threadsafe, cancel, context=copy_context())
    try:
        context.check_cancelled()
        return await call()
    except asyncio.CancelledError:
        context.check_cancelled()
        raise
    finally:
        _cancels.pop(context, None)


def cancel_nested_coroutine(context: RunningTask) -> bool:
    """Cancel the attempt's coroutine, and return whether it has one. Thread-safe."""
    if (cancel := _cancels.pop(context, None)) is not None:
        with suppress(RuntimeError):  # its loop has just closed
            cancel()
    return cancel is not None


def is_unwinding(context: RunningTask) -> bool:
    """Whether the handler's thread now runs only the cleanup of a cancelled coroutine."""
    return context in _unwinding
