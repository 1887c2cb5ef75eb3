"""A real broker in a thread of this process, with in-memory storage and a virtual clock."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Self

from tq.broker.admission.limits import Admission, Limits
from tq.broker.api.tcp.server import TcpServer
from tq.broker.auth.permissions import OpenAccess
from tq.broker.backend import NullPeer
from tq.broker.engine.backend import EngineSettings, NativeBackend
from tq.broker.events import EventBus
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.replication.memory import MemoryLog
from tq.broker.routing.namespaces import NamespaceRouter, Routes
from tq.broker.service import FindNamespace, SelectCallback, Service
from tq.broker.service_directory import ServiceDirectory
from tq.broker.storage.disk import DiskThread
from tq.broker.storage.memory import MemoryStore
from tq.clock import ManualClock, SystemClock
from tq.errors import BadRequest, BrokerUnavailable, TqError
from tq.messages import CreateNamespace, Reply
from tq.model.parsing import Duration, duration_ms
from tq.testing.real_time import with_real_time

START_SECONDS = 10.0
CALL_SECONDS = 60.0
"""Timeout for calls into the broker's thread. It does no disk I/O, so only a bug can reach this."""
EVENTS_KEPT = 1_000


class MemoryBroker:
    """An in-memory broker: `with MemoryBroker() as broker: Client(broker.address)`.

    It persists nothing, and its clock moves only in `advance`. A namespace is created when a caller first
    names it. Thread-safe.
    """

    def __init__(self) -> None:
        # Start at the current time, so that schedules computed from today's date work.
        self.clock = ManualClock(SystemClock().now_ms())
        self.address = ""
        """host:port, once started."""
        self.before_advance: Callable[[], None] = lambda: None
        """Called in the caller's thread before the clock moves."""
        self.namespace_refusal = ""
        """If set, a caller who names a namespace other than `default` gets a BadRequest with this text."""
        self._loop = with_real_time(asyncio.new_event_loop())
        self._thread = threading.Thread(target=self._run, name="tq-memory-broker", daemon=True)
        self._is_ready = threading.Event()
        self._failure: BaseException | None = None
        self._stop = asyncio.Event()
        self._backend: NativeBackend

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, cls: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def start(self) -> None:
        """Start listening on a free port of 127.0.0.1. Re-raises any startup error."""
        self._thread.start()
        self._is_ready.wait(START_SECONDS)
        self._raise_failure()

    def stop(self) -> None:
        """Stop the broker and discard its data. Re-raises any error that it failed with."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join(CALL_SECONDS)
        self._raise_failure()

    def advance(self, duration: Duration) -> None:
        """Move the clock forward by seconds, a timedelta or a string such as "5m".

        Returns after all due schedules, retries, timeouts and expiries have been processed.
        Retention deletes old tasks in the background, so they may still be found for a moment.
        """
        ms = duration_ms(duration, "duration")
        if ms:
            self.before_advance()

        async def pass_time() -> None:
            self.clock.advance(ms)
            await self._backend.catch_up()

        self._in_thread(pass_time())

    def next_timer_ms(self) -> int | None:
        """Return the clock time of the next delay, retry, sleep, rate limit or timeout, if there is one."""

        async def read() -> int | None:
            return self._backend.next_due_ms()

        return self._in_thread(read())

    def is_unfinished(self, task_id: bytes) -> bool:
        """Whether a task of the default namespace is unfinished. It is cheaper than a request."""
        return task_id in self._backend._state.live_tasks

    def has_tasks(self, state: int) -> bool:
        """Whether a task of the default namespace is in this state. It is cheaper than a request."""
        return self._backend._state.totals[state] > 0

    # Internals

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_until_complete(self._serve())
        except BaseException as error:  # noqa: BLE001  re-raised by start or stop
            self._failure = error
        finally:
            self._loop.close()
            self._is_ready.set()

    async def _serve(self) -> None:
        disk = DiskThread(self._loop, self._fatal)
        disk.start()
        events = EventBus(EVENTS_KEPT)
        # A drain waits for each reply, and a commit costs no fsync, so no command should linger.
        settings = EngineSettings(queue_depth_threshold=Limits().queue_depth_max, wal_sync_interval_ms=1)
        self._backend = backend = NativeBackend(
            MemoryStore(), MemoryLog(), disk, self.clock, self._loop, settings, self._fatal, events
        )
        # Connections use real time, so that advancing the clock does not trigger idle timeouts.
        admission, counters = Admission(Limits()), RequestCounters()

        def build(routes: Routes, find: FindNamespace) -> Service:
            return Service(
                routes.backend,
                OpenAccess(),
                admission,
                counters,
                self._fatal,
                namespace=routes.name,
                connections=routes.connections,
                find_namespace=partial(self._find_or_create, find),
            )

        router = NamespaceRouter(backend)
        service = ServiceDirectory(router.default, router, build).default
        server = TcpServer(service, admission, counters, SystemClock(), node_id="memory")
        try:
            await backend.start()
            host, port = await server.open("127.0.0.1", 0)
            self.address = f"{host}:{port}"
            self._is_ready.set()
            await self._stop.wait()
        finally:
            server.stop_accepting()
            await router.stop()
            server.close_connections(BrokerUnavailable("the test is over"))
            await server.abort()
            await disk.stop()

    def _find_or_create(self, find: FindNamespace, name: str, done: SelectCallback) -> None:
        def on_created(reply: Reply | TqError) -> None:
            if isinstance(reply, TqError):
                done(reply)
            else:
                find(name, done)

        if self.namespace_refusal:
            done(BadRequest(self.namespace_refusal))
        elif name in self._backend.namespaces:
            find(name, done)
        else:
            self._backend.handle(NullPeer(), CreateNamespace(name), on_created)

    def _fatal(self, error: BaseException) -> None:
        self._failure = self._failure or error
        self._stop.set()

    def _in_thread[T](self, work: Coroutine[Any, Any, T]) -> T:
        self._raise_failure()
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(CALL_SECONDS)

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure
