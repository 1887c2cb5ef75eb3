"""Three rings of rows, which cover an hour, a day and a week. A new step replaces the oldest."""

from collections.abc import Container, Mapping
from typing import NamedTuple

from tq.broker.engine.reporting.history.activity import Activity
from tq.broker.machine.finalize import MINUTE_MS


class Ring(NamedTuple):
    name: str
    step_ms: int
    steps: int
    """The number of intervals that the ring covers. It has one more row, for the current interval."""

    def step_start_ms(self, at_ms: int) -> int:
        return at_ms - at_ms % self.step_ms

    def row_name(self, at_ms: int) -> str:
        return f"{self.name}/{at_ms // self.step_ms % (self.steps + 1)}"


HOUR = Ring("hour", MINUTE_MS, 60)
RINGS = (HOUR, Ring("day", 30 * MINUTE_MS, 48), Ring("week", 180 * MINUTE_MS, 56))


def ring_for(minutes: int) -> Ring:
    """Return the ring of history rows with the shortest intervals that still covers `minutes`."""
    return next((ring for ring in RINGS if ring.step_ms * ring.steps >= minutes * MINUTE_MS), RINGS[-1])


class Rows:
    """The stored history rows, overlaid with those that this node has changed and not yet saved."""

    def __init__(self, saved: Mapping[str, bytes]) -> None:
        self.saved = saved
        self.unsaved: dict[str, bytes] = {}

    def get(self, name: str) -> bytes | None:
        return self.unsaved.get(name) or self.saved.get(name)

    def read(self, ring: Ring, start_ms: int, task_types: Container[str] | None = None) -> Activity | None:
        """Return the activity of the interval that begins at `start_ms`, or None if it was idle.

        For `task_types`, see `Activity.unpack`.
        """
        row = self.get(ring.row_name(start_ms))
        activity = None if row is None else Activity.unpack(row, task_types)
        return activity if activity is not None and activity.start_ms == start_ms else None

    def add(self, latest: Activity) -> None:
        """Merge the latest counts, from part of a minute, into the rows of the hour, the day and the week."""
        for ring in RINGS:
            start_ms = ring.step_start_ms(latest.start_ms)
            step = self.read(ring, start_ms) or Activity(start_ms, latest.first_depths)
            step.merge(latest)
            self.unsaved[ring.row_name(start_ms)] = step.pack()
