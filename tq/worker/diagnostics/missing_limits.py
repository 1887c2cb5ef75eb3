"""Warns about tasks that arrive without a limit that their definition declares.

The broker adds declared limits at the submit, so a task lacks those that no worker had declared by then.
"""

from collections.abc import Iterable

from tq.app.tasks.definition import Registry
from tq.messages import Delivery
from tq.model.ids import to_text
from tq.model.metadata import LIMITS_OFF
from tq.model.task import Limit
from tq.telemetry.logs import get_logger

log = get_logger("worker")


class MissingLimits:
    """Warns, once per task type, of tasks that arrive without a limit that their definition declares."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._declared = {name: int(each.limits) for name, each in registry.items() if each.limits}

    def check(self, deliveries: Iterable[Delivery]) -> None:
        if declared := self._declared:
            for delivery in deliveries:
                if missing := declared.get(delivery.task_type, 0) & ~delivery.limits:
                    self._report(delivery, Limit(missing))

    def _report(self, delivery: Delivery, missing: Limit) -> None:
        turned_off = delivery.metadata.get(LIMITS_OFF, "").split(",")
        if not (labels := [label for label in missing.labels if label not in turned_off]):
            return
        definition = self._registry[delivery.task_type]
        for name in (definition.name, *definition.aliases):
            del self._declared[name]
        log.warning(
            "limits_missing",
            f"{definition.name} declares limits that a task was sent without: {', '.join(labels)};"
            " they do not apply to it. Start a worker that declares them before such tasks are sent",
            task_id=to_text(delivery.task_id),
            task_type=delivery.task_type,
        )
