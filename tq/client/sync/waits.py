"""Waiting primitives for the blocking pool. `aio/waits.py` has the same interface for asyncio."""

import concurrent.futures
import os
import threading
from collections.abc import Callable
from typing import Any

from tq.clock import monotonic_s, sleep_interruptibly


class Signal:
    """A one-shot event with one lock per waiter.

    threading.Event acquires a shared lock in Python code, so Ctrl-C there can deadlock the other threads.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._sleepers: list[threading.Lock] = []

    def set(self) -> None:
        """Set the event. Call from one thread only. Idempotent."""
        self._is_set = True
        for sleeper in self._sleepers:
            if sleeper.locked():
                sleeper.release()

    def wait(self, seconds: float) -> bool:
        """Wait for the event. Return False on timeout."""
        sleeper = threading.Lock()
        sleeper.acquire()
        self._sleepers.append(sleeper)
        if not self._is_set:  # checked after the append, so a concurrent `set` cannot be missed
            sleeper.acquire(timeout=max(seconds, 0.0))
        return self._is_set


def clock() -> Callable[[], float]:
    """Return the clock that deadlines use, in seconds."""
    return monotonic_s


def pause(seconds: float) -> None:
    if seconds > 0:
        sleep_interruptibly(seconds)


current_scope = os.getpid
"""Return the id of this process. Connections belong to a process, so a forked child opens its own."""


def is_scope_closed(pid: int) -> bool:
    """Whether the connections were inherited from a parent process."""
    return pid != os.getpid()


Future = concurrent.futures.Future
current_runner = threading.current_thread


def new_future() -> Future[Any]:
    """Return a future that cannot be cancelled."""
    future: Future[Any] = Future()
    future.set_running_or_notify_cancel()
    return future


def spawn(work: Callable[[], None], name: str, *, is_daemon: bool) -> object:
    """Run `work` in a thread, and return what `current_runner` gives there."""
    thread = threading.Thread(target=work, name=name, daemon=is_daemon)
    thread.start()
    return thread
