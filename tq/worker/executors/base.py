"""What the consumer asks of a place where handlers run. Called on the main loop only, never blocks, never raises.

Endings on their way from other threads to the main loop: many posts, one wake-up.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol, TypeAlias

from tq.worker.attempt import RELEASED, AttemptResult, RunningAttempt

INTERRUPT_AFTER_S = 0.2
"""A handler told to stop has so long to leave by itself (`ctx.cancelled`) before an exception is thrown into it."""
ABANDON_AFTER_MS = 500
"""A handler told to stop that is still there after this is abandoned. With the sweep that finds it, a slot is free
within 0.7 s of the deadline; the promise is 1 s."""
REQUEUE_DELAY_MS = 5_000
"""How long a task waits that goes back because the app could not start where it was to run: another worker may do better."""
NOT_STARTED = AttemptResult(RELEASED, error="stopped before it started", delay_ms=0)

FinishedCallback: TypeAlias = Callable[[RunningAttempt, AttemptResult], None]
"""Called on the main loop when a handler has ended by itself. May come after the run was abandoned."""


class Executor(Protocol):
    @property
    def abandoned(self) -> int:
        """Handlers given up that still hold a thread or a loop."""
        ...

    async def open(self) -> None:
        """Make ready; what a handler needs to start at once is there afterwards. Raises what a start-up hook raised."""
        ...

    def start(self, run: RunningAttempt) -> None:
        """Begin. The consumer never has more runs under way than the worker has slots."""
        ...

    def stop(self, run: RunningAttempt) -> None:
        """Make it end soon. Its ending comes through Finished, or never."""
        ...

    def abandon(self, run: RunningAttempt) -> None:
        """It did not end. See to it that others do not suffer: its place is needed."""
        ...

    async def close(self) -> None:
        """No run is under way any more. Bounded in time."""
        ...


class ResultMailbox:
    """Bounded by the worker's slots: each run posts once."""

    def __init__(self, loop: asyncio.AbstractEventLoop, finished: FinishedCallback) -> None:
        self._loop = loop
        self._finished = finished
        self._posted: deque[tuple[RunningAttempt, AttemptResult]] = deque()
        self._is_waking = False

    def post(self, run: RunningAttempt, ending: AttemptResult) -> None:
        """From any thread. After the main loop has closed it does nothing."""
        self._posted.append((run, ending))
        if self._is_waking:
            return
        self._is_waking = True
        try:
            self._loop.call_soon_threadsafe(self._empty)
        except RuntimeError:
            return  # the loop is closed: the worker has gone, and an abandoned thread has come to its end at last

    def _empty(self) -> None:
        # Lowered first: a post that comes after the last popleft then finds it down and wakes again.
        self._is_waking = False
        while self._posted:
            run, ending = self._posted.popleft()
            self._finished(run, ending)
