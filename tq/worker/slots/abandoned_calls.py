"""Counts the calls that stopped attempts have left running, for `--max-abandoned`."""

from collections.abc import Collection

from tq.worker.attempt import RunningAttempt
from tq.worker.executors.base import ABANDON_AFTER_MS
from tq.worker.subprocesses.tracking import pool_calls_of


class AbandonedCalls:
    """Counts the abandoned handlers, and the calls that stopped attempts have left running in thread pools.

    A handler with such calls adds nothing to their number, because it is usually waiting for one of them.
    """

    def __init__(self, limit: int, handlers: Collection[RunningAttempt]) -> None:
        """Start counting.

        handlers: the abandoned attempts whose handlers still run, which the caller keeps up to date.
        """
        self.limit = limit
        self._handlers = handlers
        self._stopped: list[RunningAttempt] = []

    def watch(self, stopped: RunningAttempt) -> None:
        self._stopped.append(stopped)

    def count(self, now_ms: int) -> int:
        """Return how many abandoned calls still run.

        Call regularly, since this also forgets the ended ones.
        """
        self._stopped = [
            each for each in self._stopped if each in self._handlers or pool_calls_of(each.context)
        ]
        return sum(
            max(each in self._handlers, sum(call.running() for call in pool_calls_of(each.context)))
            for each in self._stopped
            if now_ms - each.stop_ms >= ABANDON_AFTER_MS
        )
