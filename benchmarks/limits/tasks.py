"""The task of the outage benchmark: `tq-worker benchmarks.limits.tasks:app`."""

from __future__ import annotations

import asyncio

from tq import App, Breaker

FAILURES = 5
COOLDOWN_SECONDS = 5

app = App()


@app.task(name="call_vendor", breaker=Breaker(FAILURES, COOLDOWN_SECONDS, name="vendor"))
async def call_vendor(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        status = await reader.read()
    finally:
        writer.close()
    if status != b"200":
        raise ConnectionError(f"the vendor answered {status!r}")
