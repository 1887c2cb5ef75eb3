"""Handlers for benchmarks: `tq-worker benchmarks.handlers:app`."""

import struct
import time

from tq import App

app = App()


@app.handler("noop")
async def noop(payload: bytes) -> bytes:
    return b""


@app.handler("started")
async def started(payload: bytes) -> bytes:
    """Return the start time in nanoseconds of the system-wide monotonic clock."""
    return struct.pack(">q", time.monotonic_ns())
