"""A test network with a TCP proxy in front of each node. It needs no privileges.

Node k listens on 127.0.1.k and advertises 127.0.2.k, where its proxy listens on the same ports. The proxy
identifies peers by their Raft handshake and treats other ports as client traffic, so each direction can be
blocked, delayed or reset separately. It cannot drop packets, so TCP's own timeouts never fire.

The proxies run in their own thread, so that a busy test does not look like a slow network.
"""

import asyncio
import threading
from collections.abc import Callable, Collection, Coroutine, Sequence

import uvloop

from lab.network import CLIENTS, Direction, NodeAddress
from tq.broker.replication.transport.handshake import HELLO_BYTES_MAX, unpack_hello
from tq.errors import ProtocolError

CHUNK_BYTES = 64 * 1024
LENGTH_BYTES = 4
HELLO_SECONDS = 5.0
"""The peers' own handshake timeout."""
CALL_SECONDS = 10.0

type _Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Coroutine[None, None, None]]


class ProxyNetwork:
    """Implements `network.Network`. It listens as soon as it is constructed."""

    def __init__(self, nodes: Sequence[str], *, all_apis: bool = False) -> None:
        """With `all_apis`, the nodes also serve REST and gRPC."""
        self._all_apis = all_apis
        self._loop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="gates", daemon=True)
        self._thread.start()
        self._faults = _LinkFaults()
        self._servers: list[asyncio.Server] = []
        self._serving: set[asyncio.Task[None]] = set()
        self._addresses: dict[str, NodeAddress] = {}
        for number, node in enumerate(nodes, start=1):
            self._addresses[node] = self._call(self._open(node, f"127.0.1.{number}", f"127.0.2.{number}"))

    def address_of(self, node: str) -> NodeAddress:
        return self._addresses[node]

    def cut(self, ways: Collection[Direction], *, resets: bool) -> None:
        held, broken = ((), ways) if resets else (ways, ())
        self._call(self._faults.change(held=held, broken=broken))

    def slow(self, ways: Collection[Direction], seconds: float) -> None:
        self._call(self._faults.change(late=dict.fromkeys(ways, seconds)))

    def heal(self) -> None:
        self._call(self._faults.change())

    def close(self) -> None:
        """Close every connection and stop the thread."""
        self._call(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CALL_SECONDS)
        self._loop.close()

    def _call[T](self, work: Coroutine[None, None, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(CALL_SECONDS)

    async def _open(self, node: str, host: str, advertised_host: str) -> NodeAddress:
        """Open a proxy on a free port for each client API and for Raft."""

        async def open_api_proxy() -> int:
            async def from_client(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                await self._forward(reader, writer, (CLIENTS, node), (host, port), b"")

            port = await self._listen(advertised_host, from_client)
            return port

        async def from_peer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            peer, hello = await _hello(reader)
            await self._forward(reader, writer, (peer, node), (host, raft_port), hello)

        tcp_port = await open_api_proxy()
        raft_port = await self._listen(advertised_host, from_peer)
        address = NodeAddress(host, advertised_host, tcp_port, raft_port)
        if self._all_apis:
            return address._replace(rest_port=await open_api_proxy(), grpc_port=await open_api_proxy())
        return address

    async def _listen(self, host: str, serve: _Serve) -> int:
        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._serving.add(task)
            try:
                await serve(reader, writer)
            except OSError, ProtocolError, TimeoutError, asyncio.IncompleteReadError, RuntimeError:
                pass  # closed (RuntimeError in uvloop), reset by a fault, or an unknown peer
            finally:
                self._serving.discard(task)
                writer.transport.abort()

        server = await asyncio.start_server(accepted, host, 0, limit=CHUNK_BYTES)
        self._servers.append(server)
        port: int = server.sockets[0].getsockname()[1]
        return port

    async def _forward(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        direction: Direction,
        target: tuple[str, int],
        first: bytes,
    ) -> None:
        """Forward both directions until they end or are reset. `first` is data already read."""
        await self._faults.wait_until_open(direction)
        onward, outward = await asyncio.open_connection(*target, limit=CHUNK_BYTES)
        there = self._pump(reader, outward, direction, first)
        back = self._pump(onward, writer, direction[::-1], b"")
        pumps = [asyncio.ensure_future(pump) for pump in (there, back)]
        breaking = self._faults.on_break(direction, (writer.transport, outward.transport))
        try:
            await asyncio.gather(*pumps)
        finally:
            breaking()
            for pump in pumps:
                pump.cancel()
            outward.transport.abort()

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction, data: bytes
    ) -> None:
        data = data or await _read(reader)
        while data:
            await self._faults.wait_until_open(direction)
            writer.write(data)
            await writer.drain()
            data = await _read(reader)
        # EOF is blocked like data: a partitioned node must not learn that its peer died.
        await self._faults.wait_until_open(direction)
        if not writer.transport.is_closing():
            writer.write_eof()

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        serving = list(self._serving)
        for task in serving:
            task.cancel()
        await asyncio.gather(*serving, return_exceptions=True)


class _LinkFaults:
    """The current fault in each direction. Used only on the proxies' event loop."""

    def __init__(self) -> None:
        self._held: set[Direction] = set()
        self._broken: set[Direction] = set()
        self._late: dict[Direction, float] = {}
        self._changed = asyncio.Event()
        self._open: dict[object, tuple[Direction, tuple[asyncio.WriteTransport, ...]]] = {}

    async def change(
        self,
        held: Collection[Direction] = (),
        broken: Collection[Direction] = (),
        late: dict[Direction, float] | None = None,
    ) -> None:
        self._held, self._broken, self._late = set(held), set(broken), late or {}
        self._changed.set()
        self._changed = asyncio.Event()
        for direction, transports in list(self._open.values()):
            if self._is_broken(direction):
                for transport in transports:
                    transport.abort()

    def on_break(
        self, direction: Direction, transports: tuple[asyncio.WriteTransport, ...]
    ) -> Callable[[], None]:
        """Abort the transports if either direction is reset. Returns a function that unregisters them."""
        key = object()
        self._open[key] = (direction, transports)

        def unregister() -> None:
            del self._open[key]

        return unregister

    async def wait_until_open(self, direction: Direction) -> None:
        """Wait until data may pass. Raises ConnectionResetError if the connection is reset."""
        if direction in self._late:
            await asyncio.sleep(self._late[direction])
        while direction in self._held:
            await self._changed.wait()
        if self._broken and self._is_broken(direction):
            raise ConnectionResetError(f"{direction} is broken")

    def _is_broken(self, direction: Direction) -> bool:
        return direction in self._broken or direction[::-1] in self._broken


async def _read(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.read(CHUNK_BYTES)
    except ConnectionResetError:
        return b""


async def _hello(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    """Read a peer's handshake frame; return its node id and the raw bytes."""
    async with asyncio.timeout(HELLO_SECONDS):
        length = await reader.readexactly(LENGTH_BYTES)
        if int.from_bytes(length, "big") > HELLO_BYTES_MAX:
            raise ProtocolError("a hello of this length is none")
        frame = await reader.readexactly(int.from_bytes(length, "big"))
    return unpack_hello(frame).node_id, length + frame
