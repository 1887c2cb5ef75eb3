"""The latest error that counted against each breaker, so that a tripped key can say why.

It is kept in memory. After a restart, the next failed probe supplies it again.
"""

from tq.broker.engine.queries.error_text import summary_line
from tq.broker.machine.effects import ApplyResult
from tq.messages.flow import KEYS_SHOWN_MAX
from tq.model.task import Cause


class BreakerErrors:
    def __init__(self) -> None:
        self._errors: dict[tuple[str, str], tuple[str, bytes]] = {}
        """The last error of each breaker, by its name and key, ordered from oldest to newest."""

    def record(self, outcome: ApplyResult) -> None:
        for task, attempt in outcome.attempts:
            breaker = task.extras.flow.breaker if task.extras and task.extras.flow else None
            if breaker is None or attempt.cause not in (Cause.ERROR, Cause.TIMEOUT):
                continue
            name_and_key = breaker.name or task.policy.queue_type.task_type, breaker.key
            self._errors.pop(name_and_key, None)
            self._errors[name_and_key] = summary_line(attempt.error), task.task_id
            if len(self._errors) > KEYS_SHOWN_MAX:
                del self._errors[next(iter(self._errors))]

    def latest(self, name: str, key: str) -> tuple[str, bytes | None]:
        """Return the error's summary line and its task's id."""
        return self._errors.get((name, key), ("", None))
