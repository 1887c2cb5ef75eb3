"""Logs the warnings of one run without repeating them, and under `--dev` its new steps and waits."""

from tq.app.running import RunningTask
from tq.app.steps.keys import Key
from tq.messages.workflows import COMPENSATION, STEP
from tq.telemetry.logs import is_dev

WARNINGS_MAX = 20
"""The most warnings of one kind that a run logs."""


class RunLog:
    def __init__(self, context: RunningTask) -> None:
        self._context = context
        self._warned: dict[str, set[str]] = {}

    def warn(self, event: str, text: str) -> None:
        warned = self._warned.setdefault(event, set())
        if text not in warned and len(warned) < WARNINGS_MAX:
            warned.add(text)
            self._context.logger.warning(event, f"{self._context.delivery.task_type}: {text}")

    def note_new(self, key: Key) -> None:
        if is_dev():
            verb = {STEP: "ran", COMPENSATION: "registered"}.get(key.kind, "waits for")
            self._context.logger.info("step_added", f"{self._context.delivery.task_type} {verb} {key}")
