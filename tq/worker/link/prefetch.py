"""Sizes the worker's prefetch from its throughput and commit latency, and keeps the broker informed."""

import asyncio
from collections.abc import Callable, Sequence

from tq.errors import Unsupported
from tq.messages import Prefetch, Reply
from tq.telemetry.logs import get_logger
from tq.worker.link.result_sender import HOLD_BACK_S_MAX, LeaseKey, Requester

log = get_logger("worker")

ROUND_TRIPS = 3
"""How many commit round trips of work are prefetched.

A result waits for the Settle in flight and then for its own. The third lets the limit grow.
"""
BUFFERED_S_MAX = 0.045
"""The most work to prefetch beyond one round trip, in seconds.

It is below PREFETCH_WAIT_MS_MAX, so that tasks are rarely given back.
"""
RUN_MS_MAX = 100
"""The longest average run time of tasks that are prefetched. Longer ones gain too little."""
SAMPLE_S_MIN = 0.025
SAMPLE_ROUND_TRIPS = 2
"""How many commit round trips one measurement of the worker's throughput lasts.

Tasks arrive in one burst per round trip, so a sample ends on a commit and spans a whole cycle.
"""
IDLE_SAMPLES = 3
"""After how many times its usual length a throughput measurement ends, if no commit has ended it."""
CHANGE_MIN = 0.1
"""The smallest relative change of the prefetch limit that is sent. Every change is a log command."""
HOLD_BACK_COUNT_MAX = 32
"""The most results that are delayed to share one Settle. A crash of the worker repeats their tasks."""
HOLD_BACK_PAUSE_S = 1.0
"""How long after an urgent task results are not delayed, so that the next one finds a short buffer."""
HOLD_BACK_SAMPLE_S = 0.1
"""How long a throughput measurement lasts while results are delayed to share commits.

It spans several Settles, so the prefetch limit seldom needs a commit.
"""
REFRESH_S = 1.0
"""How often the limit is resent, because the broker resets it when it cannot deliver in time."""
UNSUPPORTED_RETRY_S = 60.0
"""How long to wait before asking again whether a cluster has been upgraded."""


def prefetch_for(tasks_per_s: float, run_ms: float, latency_s: float) -> int:
    """Return how many tasks keep the slots busy while results commit: a bandwidth-delay product."""
    if run_ms > RUN_MS_MAX:
        return 0
    return round(tasks_per_s * min(ROUND_TRIPS * latency_s, latency_s + BUFFERED_S_MAX))


def hold_back_count_for(tasks_per_s: float, run_ms: float, latency_s: float) -> int:
    """Return how many results to delay for one Settle: as many as can be prefetched beyond `prefetch_for`."""
    spare_s = BUFFERED_S_MAX - (ROUND_TRIPS - 1) * latency_s
    if run_ms > RUN_MS_MAX or spare_s <= 0:
        return 0
    return min(HOLD_BACK_COUNT_MAX, int(tasks_per_s * min(HOLD_BACK_S_MAX, spare_s)))


class PrefetchController:
    """Adapts how many tasks a worker prefetches.

    Runs on the main loop, and only while tasks wait for its slots. Otherwise the limit is 0.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limit_max: int,
        requeue: Callable[[Sequence[LeaseKey]], None] | None = None,
    ) -> None:
        """Start without prefetch.

        `requeue` receives the returned tasks that a broker without prefetch cannot take back.
        """
        self._requeue = requeue
        self._limit_max = limit_max
        self.limit = 0
        """The prefetch limit that was last sent to the broker."""
        self.hold_back_count = 0
        """How many results to delay for one Settle.

        `limit` includes as many tasks, since each keeps its lease.
        """
        self._may_hold_back = False
        self._hold_back_after_s = 0.0
        self.returned = 0
        self._loop = loop
        self._connection: Requester | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._latency_s = 0.0
        self._sampled_s = 0.0
        self._sent_s = 0.0
        self._retry_s = 0.0
        self._tasks = 0
        self._run_ms = 0
        self._has_backlog = False
        self._unsent: list[Prefetch] = []
        """The Prefetch requests that wait for a connection, at most two for each lease."""

    def forget_unsent(self) -> None:
        """Drop the unsent reports, which the leases listed in a registration replace."""
        self._unsent.clear()

    def connect(self, connection: Requester) -> None:
        """Resume on a newly registered connection. Registering resets the broker's limit."""
        self._connection = connection
        self.limit = 0
        # Tasks can be delivered, and then started or returned, before the registration's reply is handled.
        unsent, self._unsent = self._unsent, []
        for request in unsent:
            self._send(request)

    def disconnect(self) -> None:
        self._connection = None
        self.limit = self.hold_back_count = 0
        self._stop_sample()

    def record_task(self, run_ms: int) -> None:
        self._tasks += 1
        self._run_ms += run_ms

    def record_delivery(self, may_hold_back: bool) -> None:
        now_s = self._loop.time()
        if not may_hold_back:
            self.hold_back_count, self._hold_back_after_s = 0, now_s + HOLD_BACK_PAUSE_S
        self._may_hold_back = now_s >= self._hold_back_after_s

    def record_backlog(self) -> None:
        """Record that a task had to wait for a slot."""
        self._has_backlog = True

    def record_commit(self, latency_s: float) -> None:
        """Record the round trip of a Settle."""
        self._latency_s = (3 * self._latency_s + latency_s) / 4 if self._timer else latency_s
        now_s = self._loop.time()
        if self._timer is None:
            if self._has_backlog and self._limit_max and now_s >= self._retry_s:
                self._start_sample()
        elif now_s - self._sampled_s >= self._sample_s:
            self._resize()

    def confirm(self, started: Sequence[LeaseKey]) -> None:
        """Report prefetched tasks that are now running, so that a crash counts as their attempt."""
        self._send(Prefetch(self.limit, started=tuple(started)))

    def give_back(self, unstarted: Sequence[LeaseKey]) -> None:
        """Return tasks and stop prefetching in one step, so that they are not leased here again."""
        self.returned += len(unstarted)
        self._send(Prefetch(0, returned=tuple(unstarted)))
        if self._timer is not None:
            self._start_sample()

    @property
    def _sample_s(self) -> float:
        sample_s_min = HOLD_BACK_SAMPLE_S if self.hold_back_count and self.limit else SAMPLE_S_MIN
        return max(sample_s_min, SAMPLE_ROUND_TRIPS * self._latency_s)

    def _start_sample(self) -> None:
        self._stop_sample()
        self._tasks = self._run_ms = 0
        self._sampled_s = self._loop.time()
        self._timer = self._loop.call_later(IDLE_SAMPLES * self._sample_s, self._resize)

    def _stop_sample(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _resize(self) -> None:
        self._stop_sample()
        now_s, tasks = self._loop.time(), self._tasks
        wanted = self.hold_back_count = 0
        if tasks and self._has_backlog:
            sample = tasks / (now_s - self._sampled_s), self._run_ms / tasks, self._latency_s
            wanted = prefetch_for(*sample)
            if self._may_hold_back and wanted < self._limit_max:
                self.hold_back_count = min(hold_back_count_for(*sample), self._limit_max - wanted)
                wanted += self.hold_back_count
            self._start_sample()
        self._has_backlog = False
        wanted = min(wanted, self._limit_max)
        if 0 < wanted < self.limit:
            wanted = (wanted + self.limit) // 2  # one slow sample must not starve the slots
        if abs(wanted - self.limit) > CHANGE_MIN * self.limit or (
            wanted and now_s - self._sent_s > REFRESH_S
        ):
            self._send(Prefetch(wanted))

    def _send(self, request: Prefetch) -> None:
        """Send a Prefetch request.

        A failed request is not resent: registering again tells the broker which tasks are running.
        """
        connection = self._connection
        if connection is not None:
            self.limit, self._sent_s = request.limit, self._loop.time()
            connection.request(request).add_done_callback(
                lambda done: self._on_reply(connection, request, done)
            )
        elif request.started or request.returned:
            self._unsent.append(request._replace(limit=0))

    def _on_reply(self, connection: Requester, request: Prefetch, done: asyncio.Future[Reply]) -> None:
        error = None if done.cancelled() else done.exception()
        if isinstance(error, Unsupported):
            if not self._retry_s:
                log.info("prefetch_unsupported", f"running without prefetch: {error.text}")
            self._retry_s = self._loop.time() + UNSUPPORTED_RETRY_S
            self.limit = 0
            self._stop_sample()
            if self._requeue is not None:
                self._requeue(request.returned)
        elif error is not None and (request.started or request.returned):
            connection.close()
