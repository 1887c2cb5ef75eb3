"""The public worker API for frameworks that run tasks themselves.

A session registers for every task type in its queues, sends heartbeats, settles, and reconnects without
losing its leases. It executes nothing and enforces no timeout.
"""

import asyncio
import os
import random
import socket
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

from tq.app.sending.connection import ConnectionSettings
from tq.clock import SystemClock
from tq.errors import BrokerUnavailable, TqError
from tq.host import new_worker_loop
from tq.messages import Delivery, Drain, QueueOrder
from tq.model import ids
from tq.model.limits import CAPACITY_MAX, HEARTBEAT_MS_ADVISED
from tq.version import VERSION
from tq.worker.link.claims import ClaimSender
from tq.worker.link.connection import WorkerIdentity
from tq.worker.link.result_sender import LeaseKey
from tq.worker.link.session_prefetch import SessionPrefetch
from tq.worker.link.worker_session import Load, SessionContext, WorkerSession
from tq.worker.results import DONE, AttemptResult
from tq.worker.settings import connect_options

__all__ = ["FLUSH_SECONDS", "LeaseKey", "QueueOrder", "Session", "SessionListener"]

FLUSH_SECONDS = 10.0
"""How long a stopping session waits for the last settles. Covers an election."""
LINGER_SECONDS = 0.02
"""The longest that a result is delayed so that others can share its Settle."""
CHANGE_DELAY_SECONDS = 0.1
"""How long a change of queues waits for further ones, which saves a registration for each."""


class SessionListener(Protocol):
    """Receives the events of a `Session`, on the session's thread."""

    def on_delivery(self, delivery: Delivery) -> None:
        """A task was leased to this worker. Settle it with the key `(delivery.task_id, delivery.token)`."""

    def on_cancelled(self, key: LeaseKey) -> None:
        """The task must stop. Its lease must still be settled, to free its slot."""

    def on_lease_lost(self, key: LeaseKey) -> None:
        """The lease ended during a disconnection, so the task may be running elsewhere."""

    def on_drain(self) -> None:
        """An operator asked this worker to finish its tasks and exit."""

    def on_refused(self, error: BaseException) -> None:
        """The broker rejected this worker, for example for its API key. The session does not reconnect."""


class Session:
    """Connects your own worker to the broker, if your framework runs tasks itself.

    The session receives tasks of every type in its queues. Call `run` in a dedicated thread, and the other
    methods from any other thread.

    dialing: the connection settings, such as those from `App.dialing()`.
    worker_id: if empty, the host name and process id.
    queue_order: how the broker chooses between its queues.
    """

    def __init__(
        self,
        dialing: ConnectionSettings,
        worker_id: str,
        listener: SessionListener,
        *,
        queue_order: QueueOrder = QueueOrder.IN_TURN,
    ) -> None:
        host, self._pid = socket.gethostname(), os.getpid()
        identity = WorkerIdentity(
            session_id=ids.new_id(),
            worker_id=worker_id or f"{host}-{self._pid}",
            queues=(),
            task_types=("*",),
            heartbeat_ms=HEARTBEAT_MS_ADVISED,
            host=host,
            pid=self._pid,
            version=VERSION,
            any_type=True,
            queue_order=int(queue_order),
        )
        self._listener = listener
        self._loop = new_worker_loop()
        self._settled = asyncio.Event()
        context = SessionContext(connect_options(dialing), self._loop, SystemClock(), random.Random(), self)
        self._session = WorkerSession(identity, context, self)
        self._prefetch: SessionPrefetch | None = None
        self._claims: ClaimSender | None = None
        self._calls: set[asyncio.Task[object]] = set()
        self._outbox: deque[tuple[LeaseKey, AttemptResult]] = deque()
        self._is_lingering = False
        self._running: asyncio.Task[None] | None = None
        self._change: asyncio.TimerHandle | None = None
        self._has_left_queues = False
        self._closing = asyncio.Event()

    def run(self) -> None:
        """Serve the connection, and return once `stop` has taken effect."""
        self._loop.run_until_complete(self._serve())
        self._loop.close()

    def configure(self, queues: tuple[str, ...], capacity: int, *, prefetch: int | None = None) -> None:
        """Run up to `capacity` tasks at a time from these queues.

        prefetch: receive this many extra tasks in advance, up to 10,000 tasks in all. If you pass it, even as
        0, you must call `mark_started` for every task.
        """
        self._call(self._configure, queues, capacity, prefetch)

    def mark_started(self, key: LeaseKey) -> None:
        """Report that a task is starting. Until then, losing this worker does not count against the task.

        If the task has waited although a slot was free, this blocks for one commit, and at most a second.
        """
        if self._prefetch is not None:
            if self._prefetch.note_start(key):
                self._call(self._prefetch.report_starts)
            self._prefetch.wait_for_confirmation(key)

    def settle(
        self,
        key: LeaseKey,
        cause: int,
        text: str = "",
        delay_ms: int = -1,
        *,
        backlog: int = 0,
        retried_error: str = "",
        is_unintended: bool = False,
    ) -> None:
        """Report how a task ended. `text` is the result if the cause is DONE, and otherwise the error.

        delay_ms: the time until the next attempt; -1 uses the retry policy.
        backlog: how many of your tasks are waiting to start. With a backlog, the session sends results in
        batches.
        retried_error: with DONE, the failure for which your framework has sent the task again.
        is_unintended: with FATAL, the task's code did not ask to end. The broker counts both of these as
        failures when it decides whether to hold the worker.
        """
        if cause == DONE:
            self._outbox.append((key, AttemptResult(DONE, text.encode("utf-8", "replace"), retried_error)))
        else:
            result = AttemptResult(int(cause), error=text, delay_ms=delay_ms, is_unintended=is_unintended)
            self._outbox.append((key, result))
        if len(self._outbox) >= backlog:
            self._call(self._flush)
        elif not self._is_lingering:
            self._is_lingering = True
            self._call(self._loop.call_later, LINGER_SECONDS, self._end_linger)

    def claim(self, on_done: Callable[[Delivery | TqError | None], object], timeout_s: float) -> None:
        """Fetch one task on demand. Keep the session's capacity at 0. The API key also needs `read_tasks`.

        on_done: gets the task, None if the broker leased none, or an error, on the session's thread. The
        listener gets no deliveries.
        """
        self._call(self._start_call, lambda: self._claim_sender().claim(timeout_s), on_done)

    def flush(self, on_done: Callable[[TqError | None], object], timeout_s: float) -> None:
        """Call `on_done` with None once the broker has stored all reported results, or else with an error.

        It runs on the session's thread.

        After a change of queues, it first waits for the deliveries that were on their way.
        """
        self._call(self._start_call, lambda: self._wait_for_settles(timeout_s), on_done)

    def drain(self) -> None:
        """Stop taking tasks permanently. Call it when a shutdown begins, but not for a pause.

        If the process is then killed, that does not count as a crash of the tasks that it still holds.
        """
        self._call(lambda: self._session.connection.drain())

    def stop(self) -> None:
        """Send the remaining results, then requeue the tasks that you have not settled."""
        self._call(self._closing.set)

    # LeaseHolder and SessionEvents

    def on_deliver(self, deliveries: Sequence[Delivery]) -> None:
        if self._claims is not None:
            self._claims.on_deliver(deliveries)
            return
        for delivery in deliveries:
            if self._prefetch is not None:
                self._prefetch.add(delivery)
            self._listener.on_delivery(delivery)

    def on_cancel(self, reasons: Mapping[LeaseKey, str]) -> None:
        for key in reasons:
            self._listener.on_cancelled(key)

    def on_lost(self, keys: Sequence[LeaseKey]) -> None:
        for key in keys:
            self._listener.on_lease_lost(key)

    def on_recall(self, keys: Sequence[LeaseKey]) -> None:
        """Do nothing. The framework owns its deliveries, so they count as running."""

    def before_register(self) -> None:
        """Do nothing. `SessionPrefetch` reports afterwards which tasks have not started."""

    def on_session_open(self, session: WorkerSession) -> None:
        pass

    def on_received(self, session: WorkerSession, deliveries: Sequence[Delivery]) -> None:
        pass

    def load(self) -> Load:
        return Load(self._session.held)

    def on_settled(self) -> None:
        self._settled.set()

    def on_drain(self, push: Drain) -> None:
        self._listener.on_drain()

    # Internals

    def _call(self, callback: Callable[..., object], *args: object) -> None:
        if os.getpid() == self._pid:  # a forked child has no session
            with suppress(RuntimeError):  # it is closed
                self._loop.call_soon_threadsafe(callback, *args)

    async def _serve(self) -> None:
        await self._closing.wait()
        while self._calls:
            for call in self._calls:
                call.cancel()
            await asyncio.wait(self._calls)
        if self._running is None:
            return
        with suppress(BrokerUnavailable):
            await self._wait_for_settles(FLUSH_SECONDS)
        await self._session.connection.deregister()
        self._running.cancel()
        await asyncio.wait([self._running])

    def _start_call(
        self, start: Callable[[], Coroutine[Any, Any, object]], on_done: Callable[[object], object]
    ) -> None:
        stopped = BrokerUnavailable("the session has stopped")

        def report(call: asyncio.Task[object]) -> None:
            self._calls.discard(call)
            on_done(stopped if call.cancelled() else call.exception() or call.result())

        if self._closing.is_set():
            on_done(stopped)
        else:
            self._calls.add(call := self._loop.create_task(start()))
            call.add_done_callback(report)

    def _claim_sender(self) -> ClaimSender:
        if self._claims is None:
            self._claims = ClaimSender(self._session, self._until_settled)
            self._session.add_sender(self._claims)
        return self._claims

    async def _wait_for_settles(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                if self._has_left_queues and not self._closing.is_set():
                    self._has_left_queues = False
                    await self._session.connection.caught_up()
                self._flush()
                await self._until_settled()
        except TimeoutError:
            raise BrokerUnavailable(f"the broker did not answer within {timeout_s:g} s") from None

    async def _until_settled(self) -> None:
        if self._session.results.count:
            self._settled.clear()
            await self._settled.wait()

    def _configure(self, queues: tuple[str, ...], capacity: int, prefetch: int | None) -> None:
        if prefetch is not None and self._prefetch is None:
            self._prefetch = SessionPrefetch(self._loop, self._set_capacity)
            self._session.add_sender(self._prefetch)
        if self._change is not None:
            self._change.cancel()
        if self._running is None:
            if queues:
                self._register(queues, capacity, prefetch)
        elif queues == self._session.identity.queues:
            self._resize(capacity, prefetch)
        else:
            self._resize(0, 0)
            self._has_left_queues = True
            if queues:
                self._change = self._loop.call_later(
                    CHANGE_DELAY_SECONDS, self._register, queues, capacity, prefetch
                )

    def _resize(self, capacity: int, prefetch: int | None) -> None:
        if self._prefetch is None:
            self._set_capacity(capacity)
        else:
            self._prefetch.resize(capacity, max(0, min(prefetch or 0, CAPACITY_MAX - capacity)))

    def _set_capacity(self, capacity: int) -> None:
        self._session.connection.set_capacity(capacity)

    def _register(self, queues: tuple[str, ...], capacity: int, prefetch: int | None) -> None:
        """Register the session with these queues.

        Other queues need a new registration. The session id stays, and with it the leases.
        """
        if self._closing.is_set():
            return
        if self._running is not None:
            self._running.cancel()
        self._session.replace_connection(self._session.identity._replace(queues=queues), capacity)
        self._resize(capacity, prefetch)
        self._running = self._loop.create_task(self._session.connection.run())
        self._running.add_done_callback(self._on_stopped)

    def _on_stopped(self, running: asyncio.Task[None]) -> None:
        if not running.cancelled() and (error := running.exception()) is not None:
            self._listener.on_refused(error)

    def _end_linger(self) -> None:
        self._is_lingering = False
        self._flush()

    def _flush(self) -> None:
        while self._outbox:
            key, result = self._outbox.popleft()
            if self._prefetch is not None:
                self._prefetch.remove(key)
            self._session.settle(key, result)
