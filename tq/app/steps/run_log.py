"""Logs the warnings of one run, without repeating them."""

from tq.app.running import RunningTask

WARNINGS_MAX = 20
"""Warnings of one kind per run."""


class RunLog:
    def __init__(self, context: RunningTask) -> None:
        self._context = context
        self._warned: dict[str, set[str]] = {}

    def warn(self, event: str, text: str) -> None:
        warned = self._warned.setdefault(event, set())
        if text not in warned and len(warned) < WARNINGS_MAX:
            warned.add(text)
            self._context.logger.warning(event, f"{self._context.delivery.task_type}: {text}")
