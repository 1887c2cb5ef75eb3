"""An event loop in virtual time. Unlike the simulator's, it runs callbacks in iterations, as asyncio does."""

import asyncio
import heapq
from asyncio.events import _get_running_loop, _set_running_loop
from collections import deque
from concurrent.futures import Future
from contextvars import copy_context
from itertools import count

START_MS = 1_700_000_000_000
THREAD_SECONDS = 0.003


class _Handle(list):
    """The callback, its arguments and its context. A list is built without a call into Python."""

    __slots__ = ()

    def cancel(self):
        self[0] = None


class VirtualTime:
    """Stands in for the `time` module where blocking code waits for other threads."""

    def __init__(self):
        self._seconds = 0.0

    def monotonic(self):
        return self._seconds

    def sleep(self, seconds):
        self._seconds += seconds


class VirtualLoop(asyncio.AbstractEventLoop):
    """Also a `tq.clock.Clock`. An exception in a callback leaves `run_until`."""

    def __init__(self):
        self.tasks = []
        self._ms = 0
        self._ready, self._timers, self._order = deque(), [], count()

    def monotonic_ms(self):
        return self._ms

    def now_ms(self):
        return START_MS + self._ms

    def time(self):
        return self._ms / 1000

    def call_soon(self, callback, *args, context=None):
        self._ready.append(
            handle := _Handle((callback, args, copy_context() if context is None else context))
        )
        return handle

    def call_later(self, delay, callback, *args, context=None):
        handle = _Handle((callback, args, copy_context() if context is None else context))
        heapq.heappush(self._timers, (self._ms + round(delay * 1000), next(self._order), handle))
        return handle

    def call_at(self, when, callback, *args, context=None):
        return self.call_later(max(0, when - self.time()), callback, *args, context=context)

    call_soon_threadsafe = call_soon

    def run_in_executor(self, executor, function, *args):
        """No thread runs: the function is called after `THREAD_SECONDS`."""
        future = Future()
        future.set_running_or_notify_cancel()
        self.call_later(THREAD_SECONDS, lambda: future.set_result(function(*args)))
        return asyncio.wrap_future(future, loop=self)

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coroutine, **options):
        self.tasks.append(task := asyncio.Task(coroutine, loop=self, **options))
        return task

    def get_debug(self):
        return False

    def is_running(self):
        return True

    def is_closed(self):
        return False

    def call_exception_handler(self, context):
        """Programs drop the exceptions of branches, as `gather` does."""

    def unwind(self, limit_ms):
        """Cancel the tasks that are left, so that the garbage collector does not close them."""
        for task in self.tasks:
            task.cancel()
        self.run_until(lambda: all(task.done() for task in self.tasks), limit_ms)

    def run_until(self, is_done, limit_ms):
        """Return whether `is_done` became true while nothing was ready to run. A callback may call it."""
        outer, ready = _get_running_loop(), self._ready
        _set_running_loop(self)
        try:
            while True:
                while ready:
                    callback, args, context = ready.popleft()
                    if callback is not None:
                        context.run(callback, *args)
                if is_done():
                    return True
                if not self._timers or self._timers[0][0] > limit_ms:
                    return False
                self._ms = max(self._ms, self._timers[0][0])
                while self._timers and self._timers[0][0] <= self._ms:
                    self._ready.append(heapq.heappop(self._timers)[2])
        finally:
            _set_running_loop(outer)
