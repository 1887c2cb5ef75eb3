"""Throwing an exception into another thread: the only thing that ends a loop of Python code.

CPython delivers it when the thread next runs Python code. Until then a flag of the whole interpreter is up, the eval breaker,
and on CPython 3.11 no thread that is traced (by coverage, by a profiler) gets into any function while it is. So it is thrown
only at a thread that was seen to run; and as that may sit in a blocking call by now, another keeps the flag down meanwhile.
"""

from __future__ import annotations

import _thread
import ctypes
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from tq.app.control import Stopped

DELIVERY_STEPS = 10_000
"""More turns of an empty loop than CPython needs to deliver what was thrown; 0.3 ms, after an interrupt only."""
LOWER_EVERY_S = 0.01
"""The longest that traced threads stand still at a time."""


class ThreadInterrupter:
    """Does a thread run, or does it sit in a blocking call? Its processor time tells. Made by the thread itself."""

    def __init__(self) -> None:
        self._thread_id = threading.get_ident()
        # The clock's id stays safe to ask when the thread has ended, the thread's own id does not.
        self._clock_id = time.pthread_getcpuclockid(self._thread_id)
        self._last_ns = time.clock_gettime_ns(self._clock_id)

    def has_run(self) -> bool:
        """Has it run since this was last asked? A thread that has ended has not."""
        try:
            now_ns = time.clock_gettime_ns(self._clock_id)
        except OSError:
            return False
        before_ns, self._last_ns = self._last_ns, now_ns
        return now_ns != before_ns

    def throw_stopped(self, is_in_handler: Callable[[], bool]) -> None:
        """Raise Stopped in the thread, as soon as it runs Python code. The caller knows that it is in a handler.

        is_in_handler: whether it still is; asked from another thread.
        """
        if sys.version_info < (3, 12):
            with suppress(RuntimeError):  # the system gives no more threads
                # Not by `threading`, whose threads are traced like the others.
                _thread.start_new_thread(_keep_breaker_down, (is_in_handler,))
        _throw(self._thread_id)


def receive_stopped() -> None:
    """Wait for a Stopped that was thrown at this thread and may not have arrived. Returns in any case."""
    try:
        for _ in range(DELIVERY_STEPS):
            pass
    except Stopped:
        return


def _keep_breaker_down(is_needed: Callable[[], bool]) -> None:
    """Only a delivery lowers it, so this thread throws at itself. The other keeps its Stopped, and sets the flag whenever it wakes."""
    while True:
        time.sleep(LOWER_EVERY_S)
        with suppress(Stopped):
            _throw(threading.get_ident())
            receive_stopped()
        if not is_needed():
            return


def _throw(thread_id: int) -> None:
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(Stopped))
