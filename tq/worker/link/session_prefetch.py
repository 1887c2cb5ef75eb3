"""Tells the broker which of a `Session`'s tasks have started, so that only those are blamed for a crash."""

import asyncio
import time
from collections import deque
from collections.abc import Callable

from tq.clock import sleep_interruptibly
from tq.errors import Outcome, TqError
from tq.messages import Delivery, Prefetch, Reply
from tq.worker.link.result_sender import LeaseKey, Requester

START_SECONDS = 0.25
"""How long a task that was sent for a free slot may take to start, before it is reported as waiting.

It is longer than the time for which the broker isolates a suspect task.
"""
REFRESH_SECONDS = 1.0
"""How often the limit is resent while tasks arrive, because the broker resets it on a slow connection."""
CONFIRM_SECONDS, CONFIRM_POLL_SECONDS = 1.0, 0.001
"""How long `mark_started` waits for the broker to confirm a delayed task's start, and how often it polls."""


class SessionPrefetch:
    """Reports which of a `Session`'s prefetched tasks have started.

    Runs on the session's loop, except for `note_start` and `wait_for_confirmation`.

    The framework may keep a task waiting although a slot is free, for a rate limit or a batch. That slot is
    offered again, because the broker sends the tasks of a crashed worker only to free slots.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, set_capacity: Callable[[int], None]) -> None:
        self._loop = loop
        self._set_capacity = set_capacity
        self._connection: Requester | None = None
        self._slots = self._prefetch = self._capacity = 0
        self._starts: deque[LeaseKey] = deque()
        self._due_s: dict[LeaseKey, float] = {}
        """The unstarted tasks that the broker counts as started, each with the time at which to correct
        that.
        """
        self._prefetched: set[LeaseKey] = set()
        """The unstarted tasks that the broker knows to be unstarted."""
        self._delayed: set[LeaseKey] = set()
        """The tasks that were sent for a free slot, but that the framework has kept waiting."""
        self._confirming: set[LeaseKey] = set()
        """The tasks that were kept waiting and have started, until the broker has confirmed that."""
        self._is_reporting = False
        self._sent_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def resize(self, slots: int, prefetch: int) -> None:
        """Set the slots and the prefetch limit.

        One is lowered before the other is raised, to bound their sum.
        """
        before = self._capacity, self._limit
        self._slots, self._prefetch = slots, prefetch
        self._capacity = slots + min(len(self._delayed), prefetch) if slots else 0
        if self._limit < before[1]:
            self._report()
        if self._capacity != before[0]:
            self._set_capacity(self._capacity)
        if self._limit > before[1]:
            self._report()

    def connect(self, connection: Requester) -> None:
        """Report the whole state on a new connection.

        Registering has reset the limit and reported every held task as started.
        """
        self._connection, self._is_reporting = connection, False
        self._take_starts()
        self._report(tuple(self._prefetched))

    def disconnect(self) -> None:
        self._connection = None

    def add(self, delivery: Delivery) -> None:
        key = (delivery.task_id, delivery.token)
        if delivery.is_prefetched:
            self._prefetched.add(key)
        else:
            self._due_s[key] = self._loop.time() + START_SECONDS
        self._check_later()

    def remove(self, key: LeaseKey) -> None:
        self._due_s.pop(key, None)
        self._prefetched.discard(key)
        self._delayed.discard(key)

    def note_start(self, key: LeaseKey) -> bool:
        """Record a task's start, and return whether to schedule `report_starts`. Thread-safe."""
        if key in self._delayed:
            self._confirming.add(key)
        self._starts.append(key)
        return key in self._prefetched and not self._is_reporting

    def wait_for_confirmation(self, key: LeaseKey) -> None:
        """Wait until the broker knows of a task's start.

        A task that is always delayed and then kills its worker at once would otherwise never be blamed.

        It polls, because a green thread cannot wait for an event that a native thread sets.
        """
        deadline_s = time.monotonic() + CONFIRM_SECONDS
        while key in self._confirming and self._connection is not None and time.monotonic() < deadline_s:
            sleep_interruptibly(CONFIRM_POLL_SECONDS)
        self._confirming.discard(key)

    def report_starts(self) -> None:
        """Tell the broker which tasks have started.

        One report is in flight at a time, so that starts share a commit.
        """
        if not self._is_reporting and (started := self._take_starts()):
            self._send(Prefetch(self._limit, started))

    @property
    def _limit(self) -> int:
        return self._slots + self._prefetch - self._capacity

    def _take_starts(self) -> tuple[LeaseKey, ...]:
        """Return the new starts of prefetched tasks."""
        started = []
        while self._starts:
            key = self._starts.popleft()
            if key in self._prefetched:
                started.append(key)
            self.remove(key)
        return tuple(started)

    def _check_later(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(START_SECONDS / 2, self._check)

    def _check(self) -> None:
        self._timer, now_s = None, self._loop.time()
        late = [key for key, due_s in self._due_s.items() if due_s <= now_s]
        for key in late:
            del self._due_s[key]
        self._prefetched.update(late)
        self._delayed.update(late)
        if late or self._starts or now_s - self._sent_s > REFRESH_SECONDS:
            self._report(tuple(late))
        self.resize(self._slots, self._prefetch)
        if self._due_s or self._capacity > self._slots:
            self._check_later()

    def _report(self, waiting: tuple[LeaseKey, ...] = ()) -> None:
        self._send(Prefetch(self._limit, self._take_starts(), waiting=waiting))

    def _send(self, request: Prefetch) -> None:
        """Send a Prefetch request. Nothing is resent, because `connect` reports the whole state."""
        if (connection := self._connection) is not None:
            self._is_reporting, self._sent_s = True, self._loop.time()
            connection.request(request).add_done_callback(
                lambda done: self._on_reply(connection, request, done)
            )

    def _on_reply(self, connection: Requester, request: Prefetch, done: asyncio.Future[Reply]) -> None:
        error = None if done.cancelled() else done.exception()
        self._confirming.difference_update(request.started)
        if connection is not self._connection:
            return
        self._is_reporting = False
        if error is None or (isinstance(error, TqError) and error.outcome is Outcome.REJECTED):
            self.report_starts()
        else:
            connection.close()
