"""A TCP server on a free loopback port, and a test client built on the sans-I/O protocol."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TypeVar, cast

from tests.integration.broker.api.double import MemoryBackend
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.admission.limits import Admission, Limits
from tq.broker.api.tcp.server import TcpServer
from tq.broker.auth.permissions import Access, OpenAccess
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Service
from tq.clock import SystemClock
from tq.errors import TqError
from tq.messages import Push, Reply, Request
from tq.protocol.connection import Connection, Role
from tq.protocol.events import CloseReceived, Event, PushReceived, ReplyReceived, Welcomed

Found = TypeVar("Found", bound=Event)


@dataclass
class Serving:
    """The running server and its dependencies."""

    server: TcpServer
    backend: MemoryBackend
    service: Service
    counters: RequestCounters
    host: str
    port: int
    writers: list[asyncio.StreamWriter]

    async def until_held(self, count: int) -> None:
        """Wait until the backend is holding `count` replies."""
        await async_wait_until(lambda: self.backend.held_count >= count)

    async def connect_raw(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a connection without sending a hello."""
        return await self._connect(None)

    async def dial(
        self, role: str = "client", token: str = "", tls: ssl.SSLContext | None = None, name: str = "test"
    ) -> ProtocolClient:
        """Open a connection and complete the handshake."""
        peer = ProtocolClient(*await self._connect(tls))
        peer.core.start_hello(role, token, name)
        peer.flush()
        await peer.next(Welcomed)
        return peer

    async def _connect(self, tls: ssl.SSLContext | None) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(self.host, self.port, ssl=tls)
        self.writers.append(writer)
        return reader, writer


@asynccontextmanager
async def serving(
    limits: Limits | None = None, access: Access | None = None, tls: ssl.SSLContext | None = None
) -> AsyncIterator[Serving]:
    """Run a server on a MemoryBackend. Fails on exit if any exception went unhandled."""
    backend, counters = MemoryBackend(), RequestCounters()
    admission = Admission(limits or Limits())
    unhandled: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    service = Service(backend, access or OpenAccess(), admission, counters, unhandled.append)
    server = TcpServer(service, admission, counters, SystemClock(), node_id="node1")
    host, port = await server.open("127.0.0.1", 0, tls)
    api = Serving(server, backend, service, counters, host, port, [])
    try:
        yield api
    finally:
        for writer in api.writers:
            writer.transport.abort()
        backend.release()
        await server.abort()
    assert unhandled == []


class ProtocolClient:
    """The client side of the protocol over asyncio streams."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.core = Connection(Role.PEER)
        self.reader = reader
        self.writer = writer
        self.events: list[Event] = []
        self.ended = False

    def flush(self) -> None:
        """Write the protocol's pending output to the socket."""
        self.writer.write(self.core.data_to_send())

    def send(self, request: Request) -> int:
        """Send a request without waiting. Return its id."""
        request_id = self.core.send_request(request)
        self.flush()
        return request_id

    async def ask(self, request: Request) -> Reply | TqError:
        """Send a request and return its reply or error."""
        request_id = self.send(request)
        return await self.reply_to(request_id)

    async def reply_to(self, request_id: int) -> Reply | TqError:
        """Wait for the reply to this request. Other events stay in `events`."""
        while True:
            for event in self.events:
                if isinstance(event, ReplyReceived) and event.request_id == request_id:
                    self.events.remove(event)
                    return event.reply
            await self._read()

    async def next(self, kind: type[Found]) -> Found:
        """The next event of this kind; others stay in `events`."""
        while True:
            for event in self.events:
                if isinstance(event, kind):
                    self.events.remove(event)
                    return event
            await self._read()

    async def next_push(self) -> Push:
        return (await self.next(PushReceived)).push

    async def close_reason(self) -> TqError | None:
        """Read to EOF and return the error in the broker's close frame."""
        closed = await self.next(CloseReceived)
        await self.read_to_end()
        return closed.error

    async def read_to_end(self) -> None:
        while not self.ended:
            await self._read()

    def stop_reading(self) -> None:
        """Leave incoming data in the kernel's buffers."""
        cast(asyncio.Transport, self.writer.transport).pause_reading()

    def resume_reading(self) -> None:
        cast(asyncio.Transport, self.writer.transport).resume_reading()

    async def hang_up(self) -> None:
        """Close the socket without sending a close frame."""
        self.writer.close()
        await self.writer.wait_closed()

    async def _read(self) -> None:
        if self.ended:
            raise ConnectionError(f"the connection ended; unread events: {self.events}")
        async with asyncio.timeout(DEADLINE_S):
            data = await self.reader.read(256 * 1024)
        if data:
            self.events += self.core.receive(data)
        else:
            self.ended = True
