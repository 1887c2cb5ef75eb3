"""Redis dies in the very moment in which something is written to it."""

from __future__ import annotations

import asyncio

import pytest
import uvloop

from tq.broker.stackduck.stores.availability import Store, StoreAway
from tq.broker.stackduck.stores.redis_connection import RedisLine
from tq.clock import SystemClock


async def _hang_up(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


async def _write_too_late(port: int) -> None:
    """What a library does that does not look whether its connection is still there."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    await reader.read()
    writer.close()
    await writer.wait_closed()
    writer.writelines([b"PING\r\n"])


def test_connection_that_closed_before_it_was_written_to_is_an_outage_and_no_defect() -> None:
    async def scenario() -> None:
        server = await asyncio.start_server(_hang_up, "127.0.0.1", 0)
        try:
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(RuntimeError, match="closed"):
                await _write_too_late(port)

            store = Store("Redis", SystemClock())
            line = RedisLine(f"redis://127.0.0.1:{port}", store)
            store.back()
            with pytest.raises(StoreAway):
                await line.ask(_write_too_late(port))

            assert not store.is_up
        finally:
            server.close()

    uvloop.run(scenario())
