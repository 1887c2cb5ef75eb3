"""Throwing an exception into another thread: the only thing that ends a loop of Python code.

CPython delivers it when the thread next runs Python code. Until then a flag of the whole interpreter is up, and on
CPython 3.11 no thread that is traced (by coverage, a profiler, a debugger) gets into any function while it is. So it is
thrown only at a thread that was seen to run; and as that may sit in a blocking call by now, the flag is lowered at once.
"""

from __future__ import annotations

import ctypes
import threading
import time
from contextlib import suppress

from tq.worker.control import Stopped

DELIVERY_STEPS = 10_000
"""More turns of an empty loop than CPython needs to deliver what was thrown; 0.3 ms, after an interrupt only."""


class Pulse:
    """Does a thread run, or does it sit in a blocking call? Its processor time tells. Made by the thread itself."""

    def __init__(self) -> None:
        self._thread_id = threading.get_ident()
        # The clock's id stays safe to ask when the thread has ended, the thread's own id does not.
        self._clock_id = time.pthread_getcpuclockid(self._thread_id)
        self._last_ns = time.clock_gettime_ns(self._clock_id)

    def has_beaten(self) -> bool:
        """Has it run since this was last asked? A thread that has ended has not."""
        try:
            now_ns = time.clock_gettime_ns(self._clock_id)
        except OSError:
            return False
        before_ns, self._last_ns = self._last_ns, now_ns
        return now_ns != before_ns

    def throw_stopped(self) -> None:
        """Raise Stopped in the thread, as soon as it runs Python code. The caller knows that it is in a handler."""
        # Only a delivery lowers the flag, so the caller throws one at itself, too. The other thread keeps its own, and raises
        # the flag again when it wakes. Both in one call, for no Python function may be entered in between.
        threads = [ctypes.c_ulong(self._thread_id), ctypes.c_ulong(threading.get_ident())]
        with suppress(Stopped):
            list(map(ctypes.pythonapi.PyThreadState_SetAsyncExc, threads, [ctypes.py_object(Stopped)] * 2))
            receive_stopped()


def receive_stopped() -> None:
    """Wait for a Stopped that was thrown at this thread and may not have arrived. Returns in any case."""
    try:
        for _ in range(DELIVERY_STEPS):
            pass
    except Stopped:
        return
