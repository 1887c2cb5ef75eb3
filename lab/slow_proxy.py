"""TCP proxies to local servers that limit bandwidth or add latency."""

import asyncio
import math
import selectors
import socket
import threading
from contextlib import suppress
from types import TracebackType
from typing import Self

CHUNK_BYTES = 64 * 1024


class SlowProxies:
    """Limits each direction of each connection. Runs in a thread until the `with` block ends."""

    def __init__(self, bytes_per_s: float = math.inf, *, delay_s: float = 0.0) -> None:
        """delay_s: latency added in each direction. It does not limit bandwidth."""
        self._delay_s = delay_s
        self._chunk_s = CHUNK_BYTES / bytes_per_s
        # epoll rounds timeouts up to a millisecond, which would distort a short delay.
        self._loop = asyncio.SelectorEventLoop(selectors.SelectSelector() if delay_s else None)
        self._thread = threading.Thread(target=self._loop.run_forever, name="slow-lines", daemon=True)
        self._ends: set[asyncio.StreamWriter] = set()
        self._servers: list[asyncio.Server] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def to(self, port: int, host: str = "127.0.0.1") -> int:
        """Open a proxy to `port` on the same loopback host, and return the proxy's port."""
        return asyncio.run_coroutine_threadsafe(self._listen(port, host), self._loop).result()

    async def _listen(self, port: int, host: str) -> int:
        # Keep the receive buffer small, so that the sender sees the backpressure.
        listener = socket.create_server((host, 0))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK_BYTES)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError, asyncio.CancelledError):
                answers, there = await asyncio.open_connection(host, port, limit=CHUNK_BYTES)
                await asyncio.gather(self._one_way(reader, there), self._one_way(answers, writer))
            writer.close()

        self._servers.append(await asyncio.start_server(carry, sock=listener, limit=CHUNK_BYTES))
        return int(listener.getsockname()[1])

    async def _one_way(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._ends.add(writer)
        try:
            while data := await reader.read(CHUNK_BYTES):
                if self._delay_s:
                    self._loop.call_later(self._delay_s, _write_if_open, writer, data)
                else:
                    writer.write(data)
                await writer.drain()
                await asyncio.sleep(self._chunk_s * len(data) / CHUNK_BYTES)
            await asyncio.sleep(self._delay_s)
        finally:
            self._ends.discard(writer)
            writer.close()

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        for end in list(self._ends):
            end.transport.abort()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)


def _write_if_open(writer: asyncio.StreamWriter, data: bytes) -> None:
    if not writer.is_closing():
        writer.write(data)
