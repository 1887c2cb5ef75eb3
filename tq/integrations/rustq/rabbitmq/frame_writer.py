"""Writes a channel's acknowledgements in order, coalescing those of one event loop iteration.

aiormq's write queue holds ten items, lets new writers overtake blocked ones, and is never drained after a
disconnect. A cumulative ack that overtook a nack would lose a message, so a single task does all the writing
and is cancelled when the channel closes.
"""

import asyncio

from aiormq.abc import ChannelFrame
from aiormq.channel import Channel

from tq.integrations.rustq.rabbitmq.connection import on_closed


class FrameWriter:
    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._waiting: list[bytes] = []
        self._writing: asyncio.Task[None] | None = None
        on_closed(channel, self._lose)

    def put(self, frames: bytes) -> None:
        """Queue complete marshalled frames. The channel must be open."""
        self._waiting.append(frames)
        if self._writing is None:
            self._writing = asyncio.get_running_loop().create_task(self._write())

    async def flush(self) -> None:
        """Wait until aiormq has all the frames or the channel closes."""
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
