"""Redis dies just as a command is written."""

import asyncio

import pytest

from tq.broker.stackduck.stores.availability import StoreStatus, StoreUnavailable
from tq.broker.stackduck.stores.redis_connection import RedisClient
from tq.clock import SystemClock


async def _hang_up(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


async def _write_too_late(port: int) -> None:
    """Write without checking whether the connection is open."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    await reader.read()
    writer.close()
    await writer.wait_closed()
    writer.writelines([b"PING\r\n"])


async def test_write_to_a_closed_connection_is_an_outage() -> None:
    server = await asyncio.start_server(_hang_up, "127.0.0.1", 0)
    try:
        port = server.sockets[0].getsockname()[1]
        with pytest.raises(RuntimeError, match="closed"):
            await _write_too_late(port)

        store = StoreStatus("Redis", SystemClock())
        line = RedisClient(f"redis://127.0.0.1:{port}", store)
        store.mark_up()
        with pytest.raises(StoreUnavailable):
            await line.ask(_write_too_late(port))

        assert not store.is_up
    finally:
        server.close()
