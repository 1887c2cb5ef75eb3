"""Tunes the garbage collector for a process with millions of long-lived objects, and returns free memory."""

import asyncio
import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from tq import host
from tq.telemetry.logs import get_logger

_log = get_logger("broker")

GENERATIONAL_SINCE = (3, 14, 5)
"""The first patch release whose garbage collector is generational.

Earlier patch releases have an incremental collector, which the thresholds below do not tame.
"""
TRIM_INTERVAL_SECONDS = 5.0
RECLAIM_INTERVAL_SECONDS = 5.0
RECLAIM_TASKS_MAX = 100_000
"""The most waiting tasks at which a full collection runs. It visits every one."""


@contextmanager
def collector_off() -> Iterator[None]:
    """Turn the garbage collector off during the block.

    Recovery creates no garbage, and collections took a seventh of a start with 300,000 tasks.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def tune_collector() -> None:
    """Keep garbage collection pauses short.

    A full collection over a million waiting tasks takes most of a second and finds nothing, so recovered
    objects are frozen. The first threshold matches the broker's allocation rate. The second stays low to keep
    each collection small: at 20, pauses reached 236 ms.
    """
    if sys.version_info < GENERATIONAL_SINCE:
        _log.warning(
            "slow_collector",
            "this Python's garbage collector stalls a broker that has a large backlog; use 3.14.5 or later",
        )
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 2, 1_000)


def drop_tracebacks(error: BaseException | None) -> None:
    """Drop the tracebacks of an error that has been answered, and of the errors that led to it.

    A frame that refers to the error forms a cycle with it, which would keep the request and its connection.
    """
    while error is not None and error.__traceback__ is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__


async def return_free_memory() -> None:
    """Return free heap memory to the system, until cancelled.

    The heap keeps a burst's buffers, because longer-lived objects lie between.
    """
    while True:
        await asyncio.sleep(TRIM_INTERVAL_SECONDS)
        with suppress(RuntimeError):  # a limit on threads must not stop the broker
            await asyncio.to_thread(host.trim_heap)


class Reclaimer:
    """Frees the machines of deleted namespaces. They are cyclic, and the tuned collector would never run."""

    def __init__(self, depth: Callable[[], int]) -> None:
        """Prepare to collect. depth: returns the number of waiting tasks."""
        self._depth = depth
        self._is_requested = asyncio.Event()

    def request(self) -> None:
        self._is_requested.set()

    async def run(self) -> None:
        while await self._is_requested.wait():
            await asyncio.sleep(RECLAIM_INTERVAL_SECONDS)
            if self._depth() <= RECLAIM_TASKS_MAX:
                self._is_requested.clear()
                gc.unfreeze()
                gc.collect()
                gc.freeze()
