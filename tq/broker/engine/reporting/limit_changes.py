"""Warns when a task changes the size of a limit that is in use, which may be another application's."""

from __future__ import annotations

from tq.broker.engine.component import Component
from tq.broker.machine.flow.keys import Size
from tq.broker.machine.state import MachineState
from tq.parsing import format_rate
from tq.telemetry.logs import Logger

REMEMBERED_MAX = 1_000
"""Changes that are not logged again. During a deploy, a size goes back and forth."""


class LimitChanges(Component):
    """Logs the latest change of each sweep."""

    def __init__(self, state: MachineState, log: Logger) -> None:
        self._log = log
        self._state = state
        self._logged: set[tuple[str, Size, Size]] = set()

    def on_elected(self) -> None:
        self._state.flow.redeclared = None

    def sweep(self) -> None:
        change, self._state.flow.redeclared = self._state.flow.redeclared, None
        if change is None or change[1:] in self._logged:
            return
        if len(self._logged) >= REMEMBERED_MAX:
            self._logged.clear()
        self._logged.add(change[1:])
        task_type, name, old, new = change
        text = (
            f"a task of type {task_type!r} changed the limit {name!r} from {_shown(old)} to {_shown(new)}; "
            "to hold it at one size, use `tq-admin limits set`"
        )
        self._log.warning("limit_resized", text, limit=name, task_type=task_type)


def _shown(size: Size) -> str:
    if size.rate_count:
        return f"{format_rate(size.rate_count, size.rate_period_ms)} with a burst of {size.rate_burst}"
    return f"{size.concurrency} at a time{', in order' if size.is_ordered else ''}"
