"""The REST server: listener, connection limit, timeout sweep and graceful shutdown.

It uses uvicorn's protocols but not its `Server`, which installs signal handlers, wakes ten times a second,
has no TLS handshake timeout, and cannot release the port before finishing in-flight requests.
"""

import asyncio
from collections.abc import Iterator
from email.utils import formatdate
from functools import partial
from typing import cast

from uvicorn.config import Config
from uvicorn.server import ServerState

from tq.broker.admission.limits import Admission
from tq.broker.api.listening import ListeningPort
from tq.broker.api.rest.app import RestContext, make_app
from tq.broker.api.rest.connection import HttpConnection
from tq.broker.api.rest.errors import ErrorResponder
from tq.broker.api.rest.websocket import EventSocket
from tq.broker.api.timeouts import Sweeper
from tq.broker.auth.tls import TlsContext
from tq.broker.shares import Shares
from tq.errors import TqError
from tq.messages import Push
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.telemetry.logs import get_logger

_log = get_logger("rest")

BACKLOG = 1_024
MESSAGE_BYTES_MAX = 64 * 1024
"""Limit on a WebSocket client's message, which is always a filter."""
PING_S = 20.0
"""WebSocket ping interval and pong timeout."""
EVICTABLE_MS = 250
"""How long a connection must have no request before a full server may evict it."""
EVICTION_CANDIDATES_MAX = 8
"""Connections examined per eviction. Uploads, and those of a namespace within its share, are skipped."""
ABORT_TIMEOUT_S = 1.0
"""How long to wait for an aborted socket, which normally closes on the next loop iteration."""


class RestServer:
    """Owns a broker's HTTP connections. All methods run on the event loop."""

    def __init__(self, context: RestContext, admission: Admission) -> None:
        self.limits = admission.limits
        self.now_ms = context.clock.monotonic_ms
        self.errors = ErrorResponder(context.clock, context.counters)
        self.state = ServerState()
        self.output = context.service.output
        self.output.add_gauge(self._buffers)
        self.has_neighbours = context.service.has_neighbours
        self._slots = Shares(self.limits.connections_max)
        self._charged: dict[asyncio.Transport, str] = {}
        """The namespace towards whose share each connection counts.

        Keyed by transport, which stays the same when a connection becomes a WebSocket.
        """
        self._rejected: dict[HttpConnection, None] = {}
        self.config = Config(
            make_app(context, self.errors),
            http=HttpConnection,
            ws=cast("type[EventSocket]", partial(EventSocket, self)),
            ws_max_size=MESSAGE_BYTES_MAX,
            ws_ping_interval=PING_S,
            ws_ping_timeout=PING_S,
            ws_per_message_deflate=False,
            lifespan="off",
            log_config=None,
            # Its info and warning lines are per client and include query strings.
            log_level="error",
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=max(1, self.limits.idle_ms // 1000),
        )
        self.config.load()
        self._context = context
        self._admission = admission
        self._server: ListeningPort | None = None
        self._emptied = asyncio.Event()
        self._fresh: dict[HttpConnection, int] = {}
        self._idle: dict[HttpConnection, int] = {}
        """Connections awaiting their first or next request, and since when. Oldest first."""
        self._loop = asyncio.get_running_loop()
        self._sweeper = Sweeper(
            self._loop,
            self.now_ms,
            lambda: cast("set[HttpConnection | EventSocket]", self.state.connections),
            self._update_date,
            self.limits.handshake_ms,
            self.limits.linger_ms,
        )

    async def open(self, host: str, port: int, tls: TlsContext | None = None) -> tuple[str, int]:
        """Listen and return the bound address. Port 0 picks a free port. Raises OSError."""
        self._update_date()
        self._server = ListeningPort(lambda: HttpConnection(self), self.limits, tls.context if tls else None)
        address = await self._server.open(host, port, BACKLOG)
        self._sweeper.start()
        return address

    @property
    def connections_held(self) -> int:
        """Open sockets, including WebSockets and rejected connections."""
        return len(self.state.connections)

    @property
    def unread_bytes(self) -> int:
        """Output that clients have not read."""
        return sum(size for _, size in self._buffers())

    def _buffers(self) -> Iterator[tuple[str, int]]:
        for connection in self.state.connections:
            yield self.namespace_of(connection.transport), connection.transport.get_write_buffer_size()

    def namespace_of(self, transport: asyncio.Transport) -> str:
        return self._charged.get(transport, DEFAULT_NAMESPACE)

    def charge(self, transport: asyncio.Transport, namespace: str) -> TqError | None:
        """Count a connection towards the share of its latest request's namespace, or return an error."""
        if self._charged.get(transport) == namespace or transport.is_closing():
            return None
        self._discharge(transport)
        is_full = self._slots.total >= self._slots.limit and not self._slots.is_within_share(namespace)
        if is_full and self.has_neighbours():
            return self._admission.refuse_connection(self._slots.total)
        self._charged[transport] = namespace
        self._slots.add(namespace, 1)
        return None

    def _discharge(self, transport: asyncio.Transport) -> None:
        if transport in self._charged:
            self._slots.add(self._charged.pop(transport), -1)

    def admit(self, connection: HttpConnection) -> TqError | None:
        """Admit a new connection, evicting an idle one if necessary, or return the error to send it."""
        refusal: TqError | None = self._admission.refuse_connection(self.connections_held - 1)
        if refusal is not None and (longest := self._longest_waiting()) is not None:
            # Evicting a connection that was itself over the limit frees no slot.
            refusal = longest.refusal
            self._discharge(longest.transport)
            longest.evict()
        self._fresh[connection] = self.now_ms()
        self._context.counters.http_connections_open += 1
        return refusal

    def mark_idle(self, connection: HttpConnection) -> None:
        """Make the connection evictable."""
        self._idle[connection] = self.now_ms()

    def mark_busy(self, connection: HttpConnection) -> None:
        """Protect the connection from eviction."""
        self._fresh.pop(connection, None)
        self._idle.pop(connection, None)

    def mark_rejected(self, connection: HttpConnection) -> None:
        self.mark_busy(connection)
        self._rejected[connection] = None

    def _longest_waiting(self) -> HttpConnection | None:
        """Choose a connection to evict, preferring one that has never sent a request."""
        by_ms = self.now_ms() - EVICTABLE_MS
        for waiting in (self._fresh, self._idle):
            for _ in range(EVICTION_CANDIDATES_MAX):
                longest = next(iter(waiting), None)
                if longest is None or waiting[longest] > by_ms:
                    break
                namespace = self._charged.get(longest.transport)
                if not (longest.is_sending or (namespace and self._slots.is_within_share(namespace))):
                    return longest
                waiting[longest] = waiting.pop(longest) + EVICTABLE_MS
        return None

    def make_room_to_refuse(self) -> bool:
        """Make room to keep a connection over the limit long enough to send it an error.

        Return False if an excess connection must be dropped unread, although it may be a probe.
        """
        if self.connections_held <= max(self._slots.limit, self._slots.total) + self.limits.refusals_max:
            return True
        longest = next(iter(self._rejected), None)
        if longest is not None:
            del self._rejected[longest]
            longest.evict()
        return longest is not None

    def on_closed(self, connection: asyncio.Protocol, transport: asyncio.Transport) -> None:
        self._discharge(transport)
        self._context.counters.http_connections_open -= 1
        if isinstance(connection, HttpConnection):
            self.mark_busy(connection)
            self._rejected.pop(connection, None)
        if not self.state.connections:
            self._emptied.set()

    def _update_date(self) -> None:
        """Refresh the Date header in place, because WebSocket protocols keep a reference to the list."""
        self.state.default_headers[:] = [
            (b"date", formatdate(self._context.clock.now_ms() / 1000, usegmt=True).encode())
        ]

    # Shutdown, in this order

    def stop_accepting(self) -> None:
        """Release the port, and end long polls and event streams. Idempotent."""
        self._context.stopping.set()
        if self._server is not None:
            self._server.close()
            self._server = None

    def broadcast(self, push: Push) -> None:
        """Do nothing: HTTP clients receive no pushes, and `stop_accepting` ends the streams."""

    async def close(self, grace_ms: int) -> None:
        """Give in-flight requests `grace_ms` to finish, then abort. Idempotent, and safe without `open`."""
        self.stop_accepting()
        self._context.parser.close()  # first, so that waiting requests still get an error response
        connections = cast("list[HttpConnection | EventSocket]", list(self.state.connections))
        for connection in connections:
            connection.shutdown()
        if not await self._wait_until_empty(grace_ms / 1000):
            _log.info(
                "connections_cut", f"aborting {self.connections_held} HTTP connections that are still open"
            )
            for connection in cast("list[HttpConnection | EventSocket]", list(self.state.connections)):
                connection.transport.abort()
            await self._wait_until_empty(ABORT_TIMEOUT_S)
        for task in list(self.state.tasks):
            task.cancel()
        await asyncio.gather(*self.state.tasks, return_exceptions=True)
        self._sweeper.stop()

    async def _wait_until_empty(self, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                while self.state.connections:
                    self._emptied.clear()
                    await self._emptied.wait()
        except TimeoutError:
            return False
        return True
