"""Jobs that repeat on the event loop."""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable
from functools import partial
from operator import call


class PeriodicJobs:
    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._timers: list[TimerHandle] = []
        self._is_stopped = False

    def every(
        self, seconds: float, job: Callable[[], None], pace: Callable[[Callable[[], None]], None] = call
    ) -> None:
        """Run a job periodically.

        pace: runs the job once it is due, and may delay it. The next period begins when it runs.
        """
        slot = len(self._timers)

        def run() -> None:
            if not self._is_stopped:
                self._timers[slot] = self._loop.call_later(seconds, due)
                job()

        due = partial(pace, run)
        self._timers.append(self._loop.call_later(seconds, due))

    def stop(self) -> None:
        self._is_stopped = True
        for timer in self._timers:
            timer.cancel()
