"""Sends heartbeats, with load and task progress, and lease extensions."""

import asyncio
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

import psutil

from tq.clock import Clock
from tq.errors import LeaseLost, OutcomeUnknown
from tq.messages import SETTLED_OK, Delivery, Extend, Heartbeat, Reply, Settled
from tq.model.limits import BATCH_ITEMS_MAX, CAPACITY_MAX
from tq.model.task import TIMEOUT_MS_MAX, lease_ms
from tq.worker.link.result_sender import SETTLE_WAIT_S, LeaseKey, Requester

PROGRESS_SECONDS = 0.2
"""The shortest time between the extra heartbeats that carry progress."""
EXTEND_RETRY_S = 0.5
"""The pause before a failed Extend is resent."""
PROGRESS_KEPT_MAX = CAPACITY_MAX
"""The most progress reports that are kept. It bounds those of abandoned handlers, which nothing discards."""


class _Report(NamedTuple):
    token: int
    """The fencing token of the attempt that made the report."""
    permille: int
    text: str


class HeartbeatSender:
    """Sends a worker's heartbeats, with its tasks' progress and lease extensions.

    The methods that handlers call are thread-safe; the rest run on the main loop.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, clock: Clock, on_lost: Callable[[list[LeaseKey]], None]
    ) -> None:
        """Start without a connection. `on_lost` receives the leases that an extension found to be lost."""
        self._loop = loop
        self._clock = clock
        self._on_lost = on_lost
        self._connection: Requester | None = None
        self._last = Heartbeat()
        self._progress: dict[bytes, _Report] = {}
        self._sent_progress: dict[bytes, _Report] = {}
        """The progress that was sent, kept for the next leader because it is not replicated."""
        self._is_progress_due = False
        self._deadlines: dict[LeaseKey, int] = {}
        """The new deadline of each lease whose extension the broker has not confirmed."""
        self._extending: asyncio.Future[Reply] | None = None
        """The one Extend in flight. Extensions that are requested meanwhile share the next."""
        self._process = psutil.Process(os.getpid())
        self._process.cpu_percent()  # the first call only sets the baseline

    # Called by handlers, from any thread

    def report_progress(self, delivery: Delivery, permille: int, text: str) -> None:
        if self._is_superseded(delivery.task_id, delivery.token):
            return
        self._progress[delivery.task_id] = _Report(delivery.token, permille, text)
        if not self._is_progress_due:
            self._is_progress_due = True
            with suppress(RuntimeError):  # an abandoned handler outlived the loop
                self._loop.call_soon_threadsafe(self._send_progress)

    def request_extension(self, delivery: Delivery, ms: int) -> None:
        self.request_extensions((delivery,), lease_ms(ms))

    def request_extensions(self, deliveries: Iterable[Delivery], ms: int) -> None:
        """Ask for these leases to last `ms` from now."""
        keys = [(each.task_id, each.token) for each in deliveries]
        with suppress(RuntimeError):  # an abandoned handler outlived the loop
            self._loop.call_soon_threadsafe(self._extend, keys, min(ms, TIMEOUT_MS_MAX))

    # Called on the main loop

    def connect(self, connection: Requester) -> None:
        """Resend pending extensions and the latest progress on a newly registered connection."""
        self._connection = connection
        self._extending = None
        self._send_deadlines()
        for task_id, report in self._sent_progress.items():
            self._progress.setdefault(task_id, report)
        if self._progress and not self._is_progress_due:
            self._send_progress()

    def disconnect(self) -> None:
        self._connection = None

    def last_progress(self, task_id: bytes) -> tuple[int, str] | None:
        """Return a running task's last report, sent or not."""
        report = self._last_report(task_id)
        return None if report is None else (report.permille, report.text)

    def discard(self, key: LeaseKey) -> None:
        """Drop the pending progress and extension of a finished attempt."""
        if (self._progress or self._sent_progress) and not self._is_superseded(*key):
            self._progress.pop(key[0], None)
            self._sent_progress.pop(key[0], None)
        if self._deadlines:
            self._deadlines.pop(key, None)

    def send_heartbeat(
        self,
        connection: Requester,
        running: int,
        deadline: float,
        needs_slots: bool = False,
        slots: int = 0,
        abandoned: int = 0,
    ) -> asyncio.Future[Reply]:
        """Send a heartbeat with the latest progress."""
        load = round(self._process.cpu_percent()), self._process.memory_info().rss
        self._last = Heartbeat(running, *load, needs_slots=needs_slots, slots=slots, abandoned=abandoned)
        return connection.request(self._with_progress(), deadline)

    def _last_report(self, task_id: bytes) -> _Report | None:
        return self._progress.get(task_id) or self._sent_progress.get(task_id)

    def _is_superseded(self, task_id: bytes, token: int) -> bool:
        """Whether a later attempt has reported. A cancelled attempt can still run beside its retry."""
        report = self._last_report(task_id)
        return report is not None and report.token > token

    def _send_progress(self) -> None:
        """Repeat the last heartbeat with the new reports, and keep doing so while there are more."""
        self._is_progress_due = False  # first, so that a report that is made meanwhile is not left waiting
        if self._connection is None or not self._progress:
            return
        self._is_progress_due = True
        # The regular heartbeats notice a failed connection.
        self._connection.request(self._with_progress()).add_done_callback(_ignore_outcome)
        self._loop.call_later(PROGRESS_SECONDS, self._send_progress)

    def _with_progress(self) -> Heartbeat:
        progress: list[tuple[bytes, int, str]] = []
        while self._progress and len(progress) < BATCH_ITEMS_MAX:
            task_id, report = self._progress.popitem()
            progress.append((task_id, report.permille, report.text))
            self._sent_progress[task_id] = report
        while len(self._sent_progress) > PROGRESS_KEPT_MAX:
            del self._sent_progress[next(iter(self._sent_progress))]
        return self._last._replace(progress=tuple(progress))

    def _extend(self, keys: list[LeaseKey], ms: int) -> None:
        self._deadlines.update(dict.fromkeys(keys, self._clock.monotonic_ms() + ms))
        self._send_deadlines()

    def _send_deadlines(self) -> None:
        if self._connection is None or self._extending is not None or not self._deadlines:
            return
        now_ms = self._clock.monotonic_ms()
        sent = dict(islice(self._deadlines.items(), BATCH_ITEMS_MAX))
        items = tuple((*key, max(1, deadline_ms - now_ms)) for key, deadline_ms in sent.items())
        self._extending = self._connection.request(Extend(items), self._loop.time() + SETTLE_WAIT_S)
        self._extending.add_done_callback(partial(self._extended, sent))

    def _extended(self, sent: dict[LeaseKey, int], future: asyncio.Future[Reply]) -> None:
        error = OutcomeUnknown() if future.cancelled() else future.exception()
        if future is not self._extending:
            return  # a new connection has resent these extensions
        self._extending = None
        if isinstance(error, LeaseLost):
            # The connection has no session, but the lease keeper may. Registering again shows what is lost.
            if self._connection is not None:
                self._connection.close()
        elif error is not None:
            self._loop.call_later(EXTEND_RETRY_S, self._send_deadlines)
        else:
            reply = future.result()
            assert isinstance(reply, Settled)
            for key, deadline_ms in sent.items():
                if self._deadlines.get(key) == deadline_ms:
                    del self._deadlines[key]
            lost = [key for key, code in zip(sent, reply.codes, strict=True) if code != SETTLED_OK]
            if lost:
                self._on_lost(lost)
            self._send_deadlines()


def _ignore_outcome(future: asyncio.Future[Reply]) -> None:
    if not future.cancelled():
        future.exception()
