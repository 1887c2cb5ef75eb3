"""Limits the share of the broker's time that searches take, according to how busy it is.

Searches take turns. The time of each turn's reads is measured, and the next turn starts after a multiple of
that time, so the limit holds for all searches together.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from tq.broker.engine.queries.batcher import ReadBatcher

PAUSE_FACTOR_MAX = 19
"""The longest pause, as a multiple of a search's time. On a busy broker, searches get at most 5 %."""
BUSY_CHANGES_PER_SECOND = 1_000
"""Task state changes at which the pause is longest. Below this it is proportional."""
PAUSE_FACTOR_MIN = 4
"""The shortest pause while tasks are being sent, as a multiple of a step's time.

While tasks are being sent, searches and bulk changes get at most a fifth, so that most sends meet none.
"""
PAUSE_SECONDS_MAX = 2.0


class ReadThrottle:
    def __init__(self, reads: ReadBatcher, elapsed_ns: Callable[[], int]) -> None:
        self._reads = reads
        self._elapsed_ns = elapsed_ns
        self._lock = asyncio.Lock()
        self._spent_ns = 0
        self._changes = self._earlier_changes = 0
        self._sends = self._earlier_sends = 0

    def count_changes(self, changes: int, sends: int = 0) -> None:
        """Count tasks that a log entry submitted, leased or finished. sends: those that it submitted."""
        self._sends += sends
        self._changes += changes

    def sample(self) -> None:
        """Begin a new period of measuring the broker's load. Call about once a second."""
        self._earlier_changes, self._changes = self._changes, 0
        self._earlier_sends, self._sends = self._sends, 0

    @property
    def least_factor(self) -> int:
        return PAUSE_FACTOR_MIN if self._sends or self._earlier_sends else 0

    @property
    def pause_s(self) -> float:
        """How long the next search must wait, given the time of the last one and the broker's load."""
        load = min(max(self._changes, self._earlier_changes) / BUSY_CHANGES_PER_SECOND, 1)
        return min(self._spent_ns / 1e9 * max(PAUSE_FACTOR_MAX * load, self.least_factor), PAUSE_SECONDS_MAX)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for earlier turns and for the pause. Read only inside this block."""
        async with self._lock:
            await asyncio.sleep(self.pause_s)
            self._spent_ns = 0
            yield

    def call[Result](
        self, job: Callable[[], Result], done: Callable[[Result | Exception], None], requester: object = None
    ) -> None:
        """Like `ReadBatcher.call`, and measure the job."""

        def timed() -> Result:
            began_ns = self._elapsed_ns()
            try:
                return job()
            finally:
                self._spent_ns += self._elapsed_ns() - began_ns

        self._reads.call(timed, done, requester)
