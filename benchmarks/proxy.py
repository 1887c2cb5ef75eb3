"""A new client's first submit through HAProxy, when the nodes' advertised addresses drop packets."""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from pathlib import Path

from benchmarks.harness import SCRATCH, Row, Target
from lab.proxies import WITHOUT_LEADER_CHECK, hidden_cluster
from tq import AsyncClient, Client

SETUPS = {"leader check": None, "round robin": WITHOUT_LEADER_CHECK}


async def measure(*, quick: bool) -> list[Row]:
    pairs = 3 if quick else 10
    SCRATCH.mkdir(parents=True, exist_ok=True)
    rows = []
    with tempfile.TemporaryDirectory(dir=SCRATCH) as home, hidden_cluster(Path(home)) as (brokers, network):
        leader = network.tcp(brokers.wait_for_leader())
        await _first_submits_ms(leader, 1)
        direct_ms = statistics.median(await _first_submits_ms(leader, pairs))
        for name, edits in SETUPS.items():
            with network.haproxy(edits) as proxy:
                await asyncio.sleep(1)  # HAProxy takes every node for up until it has checked it
                took = await _first_submits_ms(proxy.address, pairs)
            limit_ms = 2 * direct_ms + 1000
            target = Target(f"first submit through HAProxy, {name}", "ms", limit_ms, limit_ms / 2, False)
            how = (
                f"slowest of {len(took)} new clients, half sync and half async, connecting included; "
                f"the limit is 1 s plus twice the median of {direct_ms:.1f} ms directly at the leader"
            )
            rows.append(Row(target, max(took), how))
    return rows


async def _first_submits_ms(address: str, pairs: int) -> list[float]:
    took = []
    for _ in range(pairs):
        began = time.monotonic()
        with Client(address) as client:
            client.submit_task("echo")
            took.append(time.monotonic() - began)
        began = time.monotonic()
        async with AsyncClient(address) as async_client:
            await async_client.submit_task("echo")
            took.append(time.monotonic() - began)
    return [1000 * each for each in took]
