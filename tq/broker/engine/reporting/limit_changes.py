"""Warns when a task resizes a limit that is in use, or has a key that looks like a template."""

from tq.broker.engine.component import Component
from tq.broker.machine.flow.keys import Size
from tq.broker.machine.state import MachineState
from tq.model.parsing import format_rate
from tq.telemetry.logs import Logger

REMEMBERED_MAX = 1_000
"""How many changes of limits are remembered, so as not to log them again.

During a deploy, a size goes back and forth.
"""


class LimitChanges(Component):
    """Logs the latest change of each limit in each sweep."""

    def __init__(self, state: MachineState, log: Logger) -> None:
        self._log = log
        self._state = state
        self._logged: set[tuple[object, ...]] = set()

    def on_elected(self) -> None:
        self._state.flow.redeclared.clear()
        self._state.flow.unfilled = None

    def sweep(self) -> None:
        flow = self._state.flow
        changes, unfilled, flow.redeclared, flow.unfilled = flow.redeclared, flow.unfilled, {}, None
        for (_, name), (task_type, old, new) in changes.items():
            if self._is_news(name, old, new):
                text = (
                    f"a task of type {task_type!r} changed the limit {name!r} from {_shown(old)} to"
                    f" {_shown(new)}; to hold it at one size, use `tq-admin limits set`"
                )
                self._log.warning("limit_resized", text, limit=name, task_type=task_type)
        if unfilled is not None:
            task_type, (role, name, _) = unfilled
            if self._is_news(task_type, role, name):
                text = (
                    f"a task of type {task_type!r} has a {role} key with a name in braces, which all such"
                    " tasks share; only a task function fills in templates, so send the value itself"
                )
                self._log.warning("limit_key_literal", text, limit=name, task_type=task_type)

    def _is_news(self, *event: object) -> bool:
        if event in self._logged:
            return False
        if len(self._logged) >= REMEMBERED_MAX:
            self._logged.clear()
        self._logged.add(event)
        return True


def _shown(size: Size) -> str:
    if size.rate_count:
        return f"{format_rate(size.rate_count, size.rate_period_ms)} with a burst of {size.rate_burst}"
    return f"{size.concurrency} at a time{', in order' if size.is_ordered else ''}"
