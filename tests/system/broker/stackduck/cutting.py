"""A loopback proxy that can delay a statement, or drop the connection before its reply."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field

CHUNK_BYTES = 64 * 1024


@dataclass
class Cutter:
    """Forwards traffic, and drops a connection when its client sends bytes containing `mark`.

    reaches: whether those bytes still reach the server.
    done: awaited before the drop, while replies are held back.
    before: awaited before forwarding those bytes, instead of dropping.
    """

    port: int = 0
    mark: bytes = b""
    reaches: bool = True
    done: Callable[[], Awaitable[object]] | None = None
    before: Callable[[], Awaitable[object]] | None = None
    cuts: int = 0
    _held: set[asyncio.StreamWriter] = field(default_factory=set)

    async def forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, server_port: int
    ) -> None:
        with closing(writer), suppress(ConnectionError):
            await self._relay(reader, writer, server_port)

    async def _relay(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, server_port: int
    ) -> None:
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", server_port)
        back = asyncio.create_task(self._back(server_reader, writer))
        try:
            while data := await reader.read(CHUNK_BYTES):
                is_cut = bool(self.mark) and self.mark in data
                if is_cut and self.before is not None:
                    await self.before()
                    is_cut = False
                if is_cut:
                    self._held.add(writer)
                    self.cuts += 1
                if not is_cut or self.reaches:
                    server_writer.write(data)
                    await server_writer.drain()
                if is_cut:
                    if self.done is not None:
                        await self.done()
                    break
        finally:
            back.cancel()
            for end in (server_writer, writer):
                end.transport.abort()

    async def _back(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(CHUNK_BYTES):
                if writer not in self._held:
                    writer.write(data)
                    await writer.drain()
            if writer not in self._held:
                writer.close()  # a closing client waits for this


@asynccontextmanager
async def cutter(server_port: int) -> AsyncIterator[Cutter]:
    """Start a proxy for a local server."""
    made = Cutter()
    listener = await asyncio.start_server(
        lambda reader, writer: made.forward(reader, writer, server_port), "127.0.0.1", 0
    )
    made.port = listener.sockets[0].getsockname()[1]
    try:
        yield made
    finally:
        listener.close()
