"""`senders KIND ADDRESSES CLIENTS SENDS BYTES` sends one burst, and prints its failures and seconds as JSON.

Each client has its own connection and default settings, and makes all its sends at once. The payloads are
random, so the broker cannot compress them. TQ_API_KEY and TQ_TLS_CA apply, as they do to `senders.mjs`.
"""

import asyncio
import json
import os
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from typing import Any

from tq import AsyncClient, Client


def _options() -> dict[str, Any]:
    authority = os.environ.get("TQ_TLS_CA")
    tls = ssl.create_default_context(cafile=authority) if authority else False
    return {"api_key": os.environ.get("TQ_API_KEY"), "tls": tls}


async def _send_async(addresses: str, payloads: list[list[bytes]]) -> tuple[int, float]:
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(addresses, **_options())) for _ in payloads]
        for client in clients:
            await client.submit_task("small")
        began_s = time.monotonic()
        sends = [
            client.submit_task("large", payload)
            for client, own in zip(clients, payloads, strict=True)
            for payload in own
        ]
        results = await asyncio.gather(*sends, return_exceptions=True)
        return sum(isinstance(each, Exception) for each in results), time.monotonic() - began_s


def _send_blocking(addresses: str, payloads: list[list[bytes]]) -> tuple[int, float]:
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(addresses, **_options())) for _ in payloads]
        threads = stack.enter_context(ThreadPoolExecutor(sum(map(len, payloads))))
        for client in clients:
            client.submit_task("small")
        began_s = time.monotonic()
        sends = [
            threads.submit(client.submit_task, "large", payload)
            for client, own in zip(clients, payloads, strict=True)
            for payload in own
        ]
        return sum(each.exception() is not None for each in sends), time.monotonic() - began_s


def main(kind: str, addresses: str, clients: str, sends: str, size: str) -> None:
    payloads = [[os.urandom(int(size)) for _ in range(int(sends))] for _ in range(int(clients))]
    if kind == "blocking":
        print(json.dumps(_send_blocking(addresses, payloads)))
    else:
        print(json.dumps(asyncio.run(_send_async(addresses, payloads))))


if __name__ == "__main__":
    main(*sys.argv[1:])
