"""Logs completed tasks, at a rate that does not slow the worker."""

from collections import defaultdict

from tq.messages import Delivery
from tq.model.metadata import log_fields
from tq.telemetry.logs import WINDOW_MS, Logger, log_withheld

LINES_MAX = 100
"""Lines per window. A line costs more than a trivial task, but these take under 1 % of a core."""


class CompletionLog:
    """Unlike a LogThrottle, it counts a withheld line with one addition, because every task passes here.

    Not thread-safe. The owner must call `tick` periodically, and `flush` at the end.
    """

    def __init__(self, log: Logger, now_ms: int, lines_max: int) -> None:
        """With a `lines_max` of 0, it logs no summary either."""
        self._log = log
        self._lines_max = self._lines_left = lines_max if log.is_enabled("info") else 0
        self._since_ms = now_ms
        self._withheld: defaultdict[str, int] = defaultdict(int)

    def add(self, delivery: Delivery, took_ms: int) -> None:
        if not self._lines_left:
            self._withheld[delivery.task_type] += 1
            return
        self._lines_left -= 1
        self._log.info(
            "task_completed",
            "Task completed",
            task_id=delivery.task_id,
            task_type=delivery.task_type,
            attempt=delivery.attempt,
            duration_ms=took_ms,
            **log_fields(delivery.metadata),
        )

    def tick(self, now_ms: int) -> None:
        if now_ms - self._since_ms >= WINDOW_MS:
            self.flush(now_ms)

    def flush(self, now_ms: int) -> None:
        """Log how many lines were withheld, and start a new window."""
        if self._withheld and self._lines_max:
            log_withheld(self._log, "info", "task_completed", self._withheld, now_ms - self._since_ms)
        self._withheld.clear()
        self._since_ms, self._lines_left = now_ms, self._lines_max
