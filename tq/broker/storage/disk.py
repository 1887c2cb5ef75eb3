"""A thread for blocking disk I/O, which keeps it off the event loop. The journal and the store each have one.

Jobs run in submission order, so a sync covers every earlier write. A round trip costs about 30 microseconds,
a third of `run_in_executor`, and finished jobs share one wake-up of the loop. Both matter at thousands of
commits per second.
"""

from asyncio import AbstractEventLoop, Future
from collections import deque
from collections.abc import Callable
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any

from tq.telemetry.logs import get_logger

Done = Callable[[Any], None]
"""Takes the job's result, or the exception it raised."""

JOBS_MAX = 10_000
"""The most queued jobs.

Callers keep one entry, a few syncs or a bounded backlog in flight, so reaching this is a bug.
"""
LATE_SECONDS = 1.5
"""A job that blocks the loop is reported after one to two of these intervals."""

_log = get_logger("broker")


class DiskThread:
    """Runs jobs in FIFO order on a dedicated thread. Call all methods on the event loop."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        on_fatal: Callable[[BaseException], None],
        *,
        name: str = "tq-disk",
        beside: DiskThread | None = None,
    ) -> None:
        """Start the thread.

        `on_fatal` gets any exception from a `run` job, on the loop, and should stop the process.

        beside: another thread on the same disk, whose jobs could make a sync on the loop slow.
        """
        self._beside = beside
        self._loop = loop
        self._on_fatal = on_fatal
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Done | None] | None] = SimpleQueue()
        self._finished: deque[tuple[Done, Any]] = deque()
        self._jobs_queued = 0  # written only by the loop
        self._jobs_run = 0  # written only by the disk thread
        self._wake_up_is_due = False
        self._blocking: object | None = None
        """Identifies the call of `run_on_loop` that is in progress."""
        self._stopped: Future[None] | None = None
        self._thread = Thread(target=self._work, name=name)

    @property
    def is_idle(self) -> bool:
        """Whether this thread and the one given as `beside` have no job.

        That holds until the loop queues one.
        """
        return self._jobs_run == self._jobs_queued and (self._beside is None or self._beside.is_idle)

    @property
    def running_job(self) -> int | None:
        """The number of the job in progress, or None. One that does not change shows a stall."""
        return None if self._jobs_run == self._jobs_queued else self._jobs_run

    def start(self) -> None:
        self._thread.start()

    def run(self, job: Callable[[], object]) -> None:
        """Queue a job without a callback. An exception is fatal."""
        self._put(job, None)

    def call[Result](self, job: Callable[[], Result], done: Callable[[Result | Exception], None]) -> None:
        """Queue a job; `done` is called on the loop with its result or exception."""
        self._put(job, done)

    def run_on_loop[Result](self, job: Callable[[], Result]) -> Result:
        """Run a job now, which saves two thread switches. The thread must be idle, and reports a stall."""
        assert self.is_idle, "jobs must not overlap"
        self._blocking = object()
        try:
            return job()
        finally:
            self._blocking = None

    async def stop(self) -> None:
        """Wait for all queued jobs and their callbacks, then stop. Idempotent."""
        if self._thread.ident is None:
            return
        if self._stopped is None:
            self._stopped = self._loop.create_future()
            self._jobs.put(None)
        await self._stopped
        self._thread.join()

    def _put(self, job: Callable[[], Any], done: Done | None) -> None:
        if self._stopped is not None:
            raise RuntimeError("the disk thread is stopped and takes no more jobs")
        if self._jobs.qsize() >= JOBS_MAX:
            raise RuntimeError(f"{JOBS_MAX} disk jobs are queued; a caller is missing backpressure")
        self._jobs_queued += 1
        self._jobs.put((job, done))

    def _work(self) -> None:
        while (item := self._take()) is not None:
            job, done = item
            try:
                result = job()
            except BaseException as error:  # noqa: BLE001 - passed to done or on_fatal
                # Callers recognize a failure as an Exception, which a panic of rocksdict is not.
                result = error if isinstance(error, Exception) else OSError(f"the database failed: {error!r}")
                if done is None:
                    done = self._on_fatal
            self._jobs_run += 1
            if done is not None:
                self._finish(done, result)
        self._finish(self._announce_stop, None)

    def _take(self) -> tuple[Callable[[], Any], Done | None] | None:
        """Wait for the next job. Meanwhile, report a stall of the loop, which cannot log it."""
        reported = None
        while True:
            blocking = self._blocking
            try:
                return self._jobs.get(timeout=LATE_SECONDS)
            except Empty:
                if blocking is not None and blocking is self._blocking and blocking is not reported:
                    reported = blocking
                    _log.error(
                        "disk_late", "this node is waiting for a sync and serves nothing; check the disk"
                    )

    def _finish(self, done: Done, result: object) -> None:
        # Append before checking the flag. _deliver clears the flag before draining, so no result is missed.
        self._finished.append((done, result))
        if not self._wake_up_is_due:
            self._wake_up_is_due = True
            self._loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        """Run the callbacks of finished jobs, on the loop."""
        self._wake_up_is_due = False
        finished = self._finished
        for _ in range(len(finished)):
            done, result = finished.popleft()
            try:
                done(result)
            except Exception as error:  # noqa: BLE001 - a bug, but the remaining callbacks must still run
                self._on_fatal(error)

    def _announce_stop(self, _: None) -> None:
        if self._stopped is not None and not self._stopped.done():
            self._stopped.set_result(None)
