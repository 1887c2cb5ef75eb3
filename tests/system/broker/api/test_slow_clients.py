"""Many idle or slow connections neither lock out other clients nor exhaust memory."""

import asyncio
from pathlib import Path

import pytest

from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S
from tests.system.broker.api.slow_clients import (
    CALLERS,
    address_of,
    allow_files,
    call_with_retries,
    memory_mb,
    slow_clients,
)

CONNECTIONS = 1_500
"""1.5 times the default connection limit."""
GROWTH_MB_MAX = 256


@pytest.mark.parametrize("api", CALLERS)
async def test_slow_clients_do_not_block_others_and_use_little_memory(api: str, tmp_path: Path) -> None:
    count = allow_files(CONNECTIONS)
    assert count > 1_000, "the open file limit is too low to reach the connection limit"

    config = tmp_path / "tq.yaml"
    config.write_text("broker: {handshake_timeout_seconds: 2}\n")
    with start_broker(tmp_path, "--config", str(config)) as broker:
        address = address_of(broker, api)
        await CALLERS[api](address, times=1)
        before_mb = memory_mb(broker)
        async with slow_clients(api, address, count), asyncio.timeout(DEADLINE_S):
            # New connections cannot be evicted for 250 ms, so only the first call may be refused.
            await call_with_retries(api, address)
            for _ in range(5):
                assert await call_with_retries(api, address) == 0
            assert memory_mb(broker) - before_mb < GROWTH_MB_MAX
