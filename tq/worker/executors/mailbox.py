"""Passes results from the handlers' threads to the main loop."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import copy_context

from tq.worker.attempt import RunningAttempt
from tq.worker.executors.base import FinishedCallback
from tq.worker.results import AttemptResult


class ResultMailbox:
    """Passes results from handler threads to the main loop, which it wakes once for many results.

    A result that may wait does not wake the loop. The worker's leases bound the size.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, may_wait: Callable[[RunningAttempt, AttemptResult, int], bool]
    ) -> None:
        """Start empty.

        may_wait: whether a `collect` is due soon enough for a result, given how many are posted.

        It is called in the handler's thread, after the result has been added.
        """
        self._loop = loop
        self._may_wait = may_wait
        self._posted: deque[tuple[FinishedCallback, RunningAttempt, AttemptResult]] = deque()
        self._is_waking = False
        # Not the posting handler's context, which the next task would inherit.
        self._context = copy_context()

    def post(self, finished: FinishedCallback, attempt: RunningAttempt, result: AttemptResult) -> None:
        """Have the main loop call `finished`, unless it is closed. Thread-safe."""
        self._posted.append((finished, attempt, result))
        if self._is_waking or self._may_wait(attempt, result, len(self._posted)):
            return
        self._is_waking = True
        try:
            self._loop.call_soon_threadsafe(self._on_wake_up, context=self._context)
        except RuntimeError:
            return  # an abandoned thread outlived the loop

    def collect(self) -> None:
        """Handle the posted results now. Call it on the main loop, and not from a `finished`."""
        while self._posted:
            finished, attempt, result = self._posted.popleft()
            finished(attempt, result)

    def _on_wake_up(self) -> None:
        # Cleared first, so that a post after the last popleft schedules another wake-up.
        self._is_waking = False
        self.collect()
