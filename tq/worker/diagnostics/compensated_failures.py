"""Suggests `on_exhausted="park"` when a failure that it would have parked runs compensations instead."""

from collections.abc import Iterable

from tq.telemetry.logs import get_logger

TYPES_MAX = 1_000
"""The task types that are warned of. A fallback handler can run any number."""

_log = get_logger("worker")


class CompensatedFailures:
    """Warns, once for each task type, that a failure has run compensations which parking would have
    avoided.
    """

    def __init__(self) -> None:
        self._warned: set[str] = set()

    def warn(self, task_types: Iterable[str]) -> None:
        """Warn of the task types in a `Settled.compensated_types`."""
        for task_type in task_types:
            if task_type not in self._warned and len(self._warned) < TYPES_MAX:
                self._warned.add(task_type)
                _log.warning(
                    "failure_compensated",
                    f"{task_type} failed without raising Fatal, and its compensations run; to keep such a"
                    ' task until you retry it, declare it with on_exhausted="park"',
                    task_type=task_type,
                )
