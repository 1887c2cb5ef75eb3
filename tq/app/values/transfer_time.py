"""Runs transfers in threads, several at once and for a bounded time. obstore cannot be interrupted."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait

from tq.app.running import RunningTask
from tq.model.limits import OFFLOADED_BYTES_MAX
from tq.object_stores.access import start_thread

Deadline = RunningTask | float | None
"""The attempt that transfers a value, or a sender's own limit in seconds."""
Progress = Callable[[], None]

STALL_SECONDS = 30.0
"""How long a transfer may make no progress."""
WRITE_BYTES_PER_SECOND = 1024 * 1024
"""The slowest expected rate of writes. A write shows no progress, so it gets the time that this needs."""
WRITE_SECONDS_MAX = STALL_SECONDS + OFFLOADED_BYTES_MAX / WRITE_BYTES_PER_SECOND
LATE_SECONDS = 5.0
"""How long a cancelled attempt still waits for a transfer, to save finished work."""
TICK_SECONDS = 0.1
EXTEND_SECONDS = 1.0
"""The most by which an attempt's deadline is extended at once, to make up for waiting on a transfer."""
AT_ONCE_MIN, AT_ONCE_MAX, AT_ONCE_BYTES = 2, 16, 20 * 1024 * 1024

_write_sizes: dict[object, int] = {}
"""The size of each write that is being waited for. They share the bandwidth, so each gets more time."""


class TransferTime:
    """The time limit of one read or write of values. It does not count toward an attempt's timeout."""

    def __init__(self, deadline: Deadline) -> None:
        self._seconds = deadline if isinstance(deadline, float | int) else None
        self.attempt = None if isinstance(deadline, float | int) else deadline
        self._kept_s = 0.0 if self.attempt is None else max(self.attempt.remaining, EXTEND_SECONDS)

    def run[T](self, work: Callable[[Progress], T], write_bytes: int = 0) -> tuple[Future[T], float]:
        """Return the work's future, which is not done if time ran out, and the seconds since any progress."""
        progressed_s = time.monotonic()  # real time, because the clock of `tq_app` stands still

        def progress() -> None:
            nonlocal progressed_s
            if self._seconds is None and not self._is_cancelled():
                progressed_s = time.monotonic()

        future = start_thread(lambda: work(progress))
        _write_sizes[future] = write_bytes
        try:
            shared_bytes, late_s = 0, float("inf")
            while not wait([future], TICK_SECONDS).done:
                self._keep_timeout()
                idle_s = time.monotonic() - progressed_s
                if write_bytes:
                    shared_bytes = max(shared_bytes, sum(_write_sizes.copy().values()))
                if self._is_cancelled():
                    late_s = min(late_s, idle_s + LATE_SECONDS)
                if idle_s >= min(
                    late_s, self._seconds or STALL_SECONDS + shared_bytes / WRITE_BYTES_PER_SECOND
                ):
                    break
        finally:
            del _write_sizes[future]
        return future, time.monotonic() - progressed_s

    def pause(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_SECONDS)):
            time.sleep(TICK_SECONDS)
            self._keep_timeout()

    def _is_cancelled(self) -> bool:
        return self.attempt is not None and self.attempt.cancelled

    def _keep_timeout(self) -> None:
        if self.attempt is None or self.attempt.cancelled:
            return
        if self._kept_s - self.attempt.remaining >= min(EXTEND_SECONDS, self._kept_s / 4):
            self.attempt.extend(self._kept_s)


def at_once[T](transfers: Sequence[Callable[[], T]], bytes_max: int) -> list[T]:
    """Run transfers of up to `bytes_max` each, and return their results. After a failure, no other starts."""
    if len(transfers) <= 1:
        return [each() for each in transfers]
    waiting = list(enumerate(transfers))[::-1]
    results: dict[int, T] = {}

    def run() -> None:
        while True:
            try:
                position, transfer = waiting.pop()
            except IndexError:
                return
            try:
                results[position] = transfer()
            except BaseException:
                waiting.clear()
                raise

    width = min(len(transfers), AT_ONCE_MAX, max(AT_ONCE_MIN, AT_ONCE_BYTES // max(bytes_max, 1)))
    threads = [start_thread(run) for _ in range(width)]
    wait(threads)
    for each in threads:
        each.result()
    return [results[position] for position in range(len(transfers))]
