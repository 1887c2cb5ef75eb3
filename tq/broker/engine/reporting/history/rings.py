"""Three rings of rows, which cover an hour, a day and a week. A new step replaces the oldest."""

from collections.abc import Container, Mapping
from typing import NamedTuple

from tq.broker.engine.reporting.history.activity import Activity
from tq.broker.machine.finalize import MINUTE_MS


class Ring(NamedTuple):
    name: str
    step_ms: int
    steps: int
    """The number of steps. The ring has one more row, for the current step."""

    def step_start_ms(self, at_ms: int) -> int:
        return at_ms - at_ms % self.step_ms

    def row_name(self, at_ms: int) -> str:
        return f"{self.name}/{at_ms // self.step_ms % (self.steps + 1)}"


HOUR = Ring("hour", MINUTE_MS, 60)
RINGS = (HOUR, Ring("day", 30 * MINUTE_MS, 48), Ring("week", 180 * MINUTE_MS, 56))


def ring_for(minutes: int) -> Ring:
    """Return the finest ring that covers this much."""
    return next((ring for ring in RINGS if ring.step_ms * ring.steps >= minutes * MINUTE_MS), RINGS[-1])


class Rows:
    """The machine's rows, overlaid with those that this node has changed since. Both are by name."""

    def __init__(self, saved: Mapping[str, bytes]) -> None:
        self.saved = saved
        self.unsaved: dict[str, bytes] = {}

    def get(self, name: str) -> bytes | None:
        return self.unsaved.get(name) or self.saved.get(name)

    def read(self, ring: Ring, start_ms: int, task_types: Container[str] | None = None) -> Activity | None:
        """Return the step that starts then, or None if it was idle. See `Activity.unpack`."""
        row = self.get(ring.row_name(start_ms))
        activity = None if row is None else Activity.unpack(row, task_types)
        return activity if activity is not None and activity.start_ms == start_ms else None

    def add(self, latest: Activity) -> None:
        """Merge a part of a minute into its step of every ring."""
        for ring in RINGS:
            start_ms = ring.step_start_ms(latest.start_ms)
            step = self.read(ring, start_ms) or Activity(start_ms, latest.first_depths)
            step.merge(latest)
            self.unsaved[ring.row_name(start_ms)] = step.pack()
