"""The few waits a channel needs, for threads. `aio_waits` has the same names on asyncio."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable


class Signal:
    """Something that happens once and wakes everybody who waits for it.

    Each waits at a lock of its own. A threading.Event has one for all, taken in Python code: a thread that Ctrl-C
    strikes in there keeps it, and the others wait for ever.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._sleepers: list[threading.Lock] = []

    def set(self) -> None:
        """By one thread; twice is as good as once."""
        self._is_set = True
        for sleeper in self._sleepers:
            if sleeper.locked():
                sleeper.release()

    def wait(self, seconds: float) -> bool:
        """False: it has not happened within so many seconds."""
        sleeper = threading.Lock()
        sleeper.acquire()
        self._sleepers.append(sleeper)
        if not self._is_set:  # looked at after the append: `set` has either been here or will find the lock
            sleeper.acquire(timeout=max(seconds, 0.0))
        return self._is_set


def clock() -> Callable[[], float]:
    """What tells the time in seconds that deadlines here are on."""
    return time.monotonic


def pause(seconds: float) -> None:
    """Wait; 0 or less does not."""
    if seconds > 0:
        threading.Event().wait(seconds)


current_scope = os.getpid
"""What connections live and die with: the process. After a fork the child makes its own."""


def is_scope_closed(pid: int) -> bool:
    """No connection of that home can be used any more: it is the parent's."""
    return pid != os.getpid()
