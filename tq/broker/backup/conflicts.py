"""Records and reports the other clusters that write to the same URL, each in a generation of its own.

tq cannot tell a rehearsal from a recovery. So both clusters go on backing up, and a restore asks which
history is wanted.
"""

from collections.abc import Callable

from tq.broker.backup.archive import Archive, Generation
from tq.broker.backup.layout import Conflict, generation_name
from tq.object_stores.access import in_thread
from tq.telemetry.logs import get_logger

_log = get_logger("broker")


class Conflicts:
    """Finds the other clusters that back up to the same URL as this one.

    Use it only from the event loop.
    """

    def __init__(self, archive: Archive, number: int, log_time_ms: Callable[[], int]) -> None:
        self._archive = archive
        self._number = number
        self._log_time_ms = log_time_ms
        self.others: list[int] = []
        """The generations that hold another history, as of the last `refresh`."""

    @property
    def problem(self) -> str:
        """The health report's line about other clusters at the backup's URL, or empty. It names no URL."""
        if not self.others:
            return ""
        prefixes = ", ".join(f"{generation_name(each)}/" for each in self.others)
        return (
            f"this cluster backs up as generation {self._number}, and another cluster has written to the"
            f" backup store too, so a restore needs --generation; stop the cluster that should not back up"
            f" there. If that is the other one, delete its objects under {prefixes}"
        )

    async def refresh(self, *, will_write: bool) -> None:
        """Read the store. Before a write, record a conflict with each newer generation. Raises TqError."""
        others = await in_thread(self._find, self._log_time_ms(), will_write)
        before, self.others = self.others, others
        if others and others != before:
            _log.error("backup_conflict", self.problem)

    def _find(self, now_ms: int, will_write: bool) -> list[int]:
        generations, conflicts = self._archive.contents()
        recorded = {each.newer for each in conflicts if each.older == self._number}
        recorded |= {each.older for each in conflicts if each.newer == self._number}
        others = []
        for other in generations:
            is_new = will_write and other.number > self._number and other.number not in recorded
            if (is_new or other.number in recorded) and _is_in_use(other):
                others.append(other.number)
                if is_new:
                    since_ms = min([now_ms, *(base.time_ms for base in other.listing().bases)])
                    self._archive.write(Conflict(self._number, other.number, since_ms).name, b"")
        return others


def _is_in_use(generation: Generation) -> bool:
    """Whether a generation has any objects.

    Deleting a generation's objects can leave its directory behind.
    """
    return generation.find_head() is not None or bool(generation.listing().bases)
