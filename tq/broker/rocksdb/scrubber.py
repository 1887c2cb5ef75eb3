"""Verifies in the background the column families that were too large to verify at start."""

from collections.abc import Callable
from threading import Event, Thread
from time import monotonic

from tq.broker.rocksdb.database import Database
from tq.panics import failures

SLICE_S = 0.001
"""How long to read before pausing. rocksdict's iterators hold the GIL."""
PAUSE_FACTOR = 19
"""Each pause is this many times the slice before it, which limits the scrub to 5 % of a core."""


class Scrubber:
    """A thread that reads every row of `database.unverified` once. `on_error` is called on that thread."""

    def __init__(self, database: Database, on_error: Callable[[Exception], None]) -> None:
        self._database = database
        self._on_error = on_error
        self._stopping = Event()
        self._thread = Thread(target=self._run, name="tq-scrub", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Interrupt the scrub and wait for the thread. Call it before closing the database. Idempotent."""
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        unverified = self._database.unverified
        try:
            while unverified and self._scrub(unverified[-1]):
                unverified.pop()
        except failures() as error:  # passed to on_error
            self._on_error(error)

    def _scrub(self, name: str) -> bool:
        """Verify the database's rows. Return False if interrupted."""
        end: bytes | None = None
        while True:
            started = monotonic()
            end = self._database.verify_below(name, end, deadline=started + SLICE_S)
            if end is None:
                return True
            if self._stopping.wait((monotonic() - started) * PAUSE_FACTOR):
                return False
