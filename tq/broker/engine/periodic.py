"""Jobs that repeat on the event loop."""

from __future__ import annotations

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable


class PeriodicJobs:
    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._timers: list[TimerHandle] = []

    def every(self, seconds: float, job: Callable[[], None]) -> None:
        slot = len(self._timers)

        def run() -> None:
            self._timers[slot] = self._loop.call_later(seconds, run)
            job()

        self._timers.append(self._loop.call_later(seconds, run))

    def stop(self) -> None:
        for timer in self._timers:
            timer.cancel()
