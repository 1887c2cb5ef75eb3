"""Warns when a schedule is replaced or retired, which may be one application undoing another's."""

from collections.abc import Callable

from tq.messages import ScheduleSpec
from tq.telemetry.logs import Logger, LogThrottle

_REMEDY = "if they are separate applications or environments, give each its own namespace"


class ChangeLog:
    def __init__(self, now_ms: Callable[[], int], log: Logger) -> None:
        self._log = log
        self._now_ms = now_ms
        self._throttle = LogThrottle(log, now_ms())

    def replaced(self, old: ScheduleSpec, new: ScheduleSpec, by: str) -> None:
        """Log a change of the task type, the queue or the timing. `by` names who made it."""
        before, after = _summary(old), _summary(new)
        if before != after and self._throttle.allows("warning", "schedule_replaced", new.name):
            text = f"{by} changed the schedule {new.name!r} from {before} to {after}; {_REMEDY}"
            self._log.warning("schedule_replaced", text, schedule=new.name)

    def retired(self, name: str) -> None:
        if self._throttle.allows("warning", "schedule_retired", name):
            text = f"the schedule {name!r} has stopped, because its App's workers no longer declare it"
            self._log.warning("schedule_retired", text, schedule=name)

    def sweep(self) -> None:
        self._throttle.tick(self._now_ms())


def _summary(spec: ScheduleSpec) -> str:
    timing = f"at {spec.cron!r} in {spec.tz}" if spec.cron else f"every {spec.every_ms / 1000:g} s"
    return f"{spec.task.task_type!r} on queue {spec.task.queue!r} {timing}"
