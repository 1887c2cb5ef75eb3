"""A script connection has one timeout per round trip, and reconnects after it."""

import asyncio

import pytest
import redis.asyncio as aioredis

from tests.system.broker.stackduck.serving import Servers
from tq.broker.stackduck.stores import redis_connection
from tq.broker.stackduck.stores.availability import StoreStatus, StoreUnavailable
from tq.broker.stackduck.stores.redis_connection import Script, ScriptConnection
from tq.broker.stackduck.stores.redis_queue import RedisQueue
from tq.clock import SystemClock
from tq.model.ids import new_id

ECHO = Script("return ARGV[1]")


async def test_silent_redis_times_out_and_its_late_reply_is_discarded(servers: Servers) -> None:
    client = aioredis.Redis.from_url(servers.redis.url, protocol=2)
    wire = ScriptConnection(client.connection_pool.make_connection, 1.0)
    assert await wire.run(ECHO, (), ["first"]) == b"first"
    servers.redis.pause()
    try:
        async with asyncio.timeout(10):
            with pytest.raises(TimeoutError):
                await wire.run(ECHO, (), ["late"])
    finally:
        servers.redis.resume()
    assert await wire.run(ECHO, (), ["next"]) == b"next"
    await wire.close()
    await client.aclose()


async def test_queued_script_fails_fast_during_an_outage(servers: Servers, monkeypatch) -> None:
    monkeypatch.setattr(redis_connection, "REPLY_TIMEOUT_S", 5.0)
    store = StoreStatus("Redis", SystemClock())
    redis = RedisQueue(servers.redis.url, store, broker="one", alive_ms=60_000)
    await redis.probe()
    # A new request gets a reply.
    store.on_down.append(servers.redis.resume)
    servers.redis.pause()
    try:
        asked = [redis.let_go([(new_id(), 1, b"")]) for _ in range(2)]
        first, second = await asyncio.gather(*asked, return_exceptions=True)
    finally:
        servers.redis.resume()

    assert isinstance(first, StoreUnavailable)
    assert isinstance(second, StoreUnavailable)
    await redis.close()
