"""Frames on their way out of one channel: in the order in which they came, and those of one turn of the loop in one write.

The library's own queue of what is to be written has room for ten, lets late ones overtake those that wait for room, and is
read by nobody once the connection is lost. So one task alone puts into it, and ends with the channel.
"""

from __future__ import annotations

import asyncio

from aiormq.abc import ChannelFrame
from aiormq.channel import Channel

from tq.integrations.rustq.rabbitmq.connection import on_closed


class Outbox:
    """Belongs to one channel and ends with it."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._waiting: list[bytes] = []
        self._writing: asyncio.Task[None] | None = None
        on_closed(channel, self._lose)

    def put(self, frames: bytes) -> None:
        """frames: marshalled, whole. The channel is open."""
        self._waiting.append(frames)
        if self._writing is None:
            self._writing = asyncio.get_running_loop().create_task(self._write())

    async def emptied(self) -> None:
        """Return once everything has left, or the channel is lost."""
        if self._writing is not None:
            await asyncio.wait((self._writing,))

    async def _write(self) -> None:
        while self._waiting:
            frames, self._waiting = self._waiting, []
            await self._channel.write_queue.put(ChannelFrame(payload=b"".join(frames), should_close=False))
        self._writing = None

    def _lose(self, _: str) -> None:
        if self._writing is not None:
            self._writing.cancel()
