"""Chooses the event loop of a worker."""

from __future__ import annotations

import asyncio


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a uvloop, or asyncio's own loop where it is not installed: it would be a third of the SDK."""
    try:
        import uvloop
    except ModuleNotFoundError:
        return asyncio.SelectorEventLoop()
    return uvloop.new_event_loop()
