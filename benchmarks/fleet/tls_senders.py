"""One process of `tls_failover`: it connects COUNT clients to ADDRESSES, and they all send after SIGUSR1."""

import asyncio
import json
import os
import signal
import ssl
import sys
from contextlib import AsyncExitStack

import uvloop

from tq import AsyncClient
from tq.host import raise_file_limit

TIMEOUT_S = 100
LATER_SENDS = 6
"""One a second. They outlast the workers' grace period."""


async def run(addresses: str, count: int) -> None:
    raise_file_limit(1024 + 2 * count)
    tls = ssl.create_default_context(cafile=os.environ["TQ_TLS_CA"])
    killed = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, killed.set)
    clients = [
        AsyncClient(addresses, api_key=os.environ["TQ_API_KEY"], tls=tls, timeout=TIMEOUT_S)
        for _ in range(count)
    ]
    async with AsyncExitStack() as stack:
        for client in clients:
            await stack.enter_async_context(client)
            await client.submit_task("noop", b"")
        _report("connected")
        await killed.wait()
        first = [asyncio.create_task(client.submit_task("noop", b"")) for client in clients]
        later = asyncio.gather(*map(_keep_sending, clients, first))
        await asyncio.gather(*first)
        _report("sent")
        await later
        _report("finished")


async def _keep_sending(client: AsyncClient, first: asyncio.Task[str]) -> None:
    await first
    for _ in range(LATER_SENDS):
        await asyncio.sleep(1)
        await client.submit_task("noop", b"")


def _report(event: str) -> None:
    print(json.dumps({"event": event}), flush=True)


if __name__ == "__main__":
    uvloop.run(run(sys.argv[1], int(sys.argv[2])))
