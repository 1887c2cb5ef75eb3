"""A listening port that accepts a bounded number of connections in each iteration of the loop.

uvloop accepts only one. A busy broker's iterations are long, so a fleet that reconnects would wait for longer
than its workers keep their leases.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from tq.broker.admission.limits import Limits
from tq.host import defer_accepts, has_peer_closed

ACCEPTS_MAX = 16
"""How many connections are accepted per iteration of the loop, in addition to the loop's own one."""
TLS_ACCEPTS_MAX = 2
"""The TLS connections that are accepted per iteration.

A handshake takes milliseconds, and a round trip of Raft takes several iterations.
"""
ABANDONED_MAX = 64
"""The most TLS connections that are closed per iteration because their clients have already left."""
DEFERRAL_S_MAX = 3
"""How long a TLS connection may stay in the kernel before its first byte."""


class ListeningPort:
    """Gives each connection a new protocol, after any TLS handshake."""

    def __init__(
        self, create_protocol: Callable[[], asyncio.Protocol], limits: Limits, tls: ssl.SSLContext | None
    ) -> None:
        self._create_protocol = create_protocol
        self._handshake_s = limits.handshake_ms / 1000
        self._tls: dict[str, Any] = {}
        if tls is not None:
            self._tls = {
                "ssl": tls,
                "ssl_handshake_timeout": self._handshake_s,
                "ssl_shutdown_timeout": limits.linger_ms / 1000,
            }
        self._loop = asyncio.get_running_loop()
        self._server: asyncio.Server | None = None
        self._duplicates: list[socket.socket] = []
        self._adopting: dict[asyncio.Task[None], socket.socket] = {}

    async def open(self, host: str, port: int, backlog: int) -> tuple[str, int]:
        """Listen and return the bound address. Raises OSError."""
        self._server = await self._loop.create_server(
            self._create_protocol, host, port, backlog=backlog, **self._tls
        )
        if not isinstance(self._loop, asyncio.BaseEventLoop):  # asyncio's own loops need no help
            for each in self._server.sockets:
                self._watch(socket.fromfd(each.fileno(), each.family, each.type))
        address = self._server.sockets[0].getsockname()
        return str(address[0]), int(address[1])

    def close(self) -> None:
        """Release the port, and drop the accepted sockets that have no protocol yet."""
        while self._duplicates:
            with self._duplicates.pop() as listening:
                self._loop.remove_reader(listening)
        if self._server is not None:
            self._server.close()
        # Without TLS nothing waits, and uvloop would close the transport but not tell its protocol.
        if self._tls:
            for task in self._adopting:
                task.cancel()

    def _watch(self, listening: socket.socket) -> None:
        self._duplicates.append(listening)
        listening.setblocking(False)
        if self._tls:
            # Otherwise clients that connect first and speak later could all have their handshakes at once.
            defer_accepts(listening, min(self._handshake_s, DEFERRAL_S_MAX))
        self._loop.add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        with suppress(OSError):  # none is left, or the loop's own accept will handle the error
            for accepted in islice(self._waiting(listening), TLS_ACCEPTS_MAX if self._tls else ACCEPTS_MAX):
                task = self._loop.create_task(self._adopt(accepted))
                self._adopting[task] = accepted
                task.add_done_callback(self._forget)

    def _waiting(self, listening: socket.socket) -> Iterator[socket.socket]:
        """Yield the connections whose clients still wait.

        Handshakes with clients that have left would delay the others until those time out too.
        """
        abandoned = 0
        while abandoned < ABANDONED_MAX:
            accepted, _ = listening.accept()
            if self._tls and has_peer_closed(accepted):
                accepted.close()
                abandoned += 1
            else:
                yield accepted

    async def _adopt(self, accepted: socket.socket) -> None:
        if not self._duplicates:  # the port has closed
            accepted.close()
            return
        try:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._loop.connect_accepted_socket(self._create_protocol, accepted, **self._tls)
        except OSError:  # the peer has left, or its TLS handshake has failed and was logged
            accepted.close()

    def _forget(self, task: asyncio.Task[None]) -> None:
        accepted = self._adopting.pop(task)
        if task.cancelled():
            accepted.close()
