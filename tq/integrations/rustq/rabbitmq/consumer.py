"""Consumes and acknowledges a worker's messages on one channel.

Delivery tags are valid only on their channel, and RabbitMQ redelivers when it closes. Each delivery therefore
carries its `ConsumerChannel`, which discards acknowledgements once closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

from aiormq import spec
from aiormq.abc import DeliveredMessage
from aiormq.channel import Channel
from pamqp.body import ContentBody
from pamqp.frame import marshal
from pamqp.header import ContentHeader

from tq.errors import BrokerUnavailable
from tq.integrations.rustq.names import Declaration, QueueNames
from tq.integrations.rustq.rabbitmq.connection import (
    CONNECTION_ERRORS,
    RPC_SECONDS,
    Link,
    close_channel,
    guarded,
    on_closed,
)
from tq.integrations.rustq.rabbitmq.frame_writer import FrameWriter
from tq.telemetry.logs import get_logger


class Content:
    """Stands in for a channel's queue of frames, from before it consumes."""

    def __init__(
        self, channel: Channel, take: Callable[[spec.Basic.Deliver, ContentHeader, bytes], None]
    ) -> None:
        """take: must not raise, and not wait."""
        self._frames = channel.frames
        self._take = take
        self._deliver: spec.Basic.Deliver | None = None
        self._header: ContentHeader | None = None
        self._parts: list[bytes] = []
        self._left = 0
        self.get, self.task_done = self._frames.get, self._frames.task_done
        channel.frames = cast("asyncio.Queue[Any]", self)

    async def put(self, item: tuple[int, object]) -> None:
        """As of a queue. item: a frame, behind its weight. Frames of a message come one after the other."""
        frame = item[1]
        if isinstance(frame, spec.Basic.Deliver):
            self._deliver = frame
        elif self._deliver is None:
            await self._frames.put(item)
        elif isinstance(frame, ContentHeader):
            self._header, self._parts, self._left = frame, [], frame.body_size
            self._look()
        elif isinstance(frame, ContentBody) and self._header is not None:
            self._parts.append(frame.value)
            self._left -= len(frame.value)
            self._look()
        else:
            # RabbitMQ closes the channel in the middle of a message.
            self._deliver = self._header = None
            await self._frames.put(item)

    def _look(self) -> None:
        """Hand the message on, if that was all of it."""
        if self._left > 0:
            return
        deliver, header = self._deliver, self._header
        self._deliver = self._header = None
        assert deliver is not None and header is not None
        self._take(deliver, header, b"".join(self._parts))


log = get_logger("rustq")

REDELIVERED = "x-tq-redelivered"
"""Header that preserves the redelivered flag when a message is republished."""

DELETED = "the queue was deleted"
"""How the reason begins when RabbitMQ ended a consumer, which it does for this."""


class Delivery(NamedTuple):
    """An unacknowledged message. `level` indexes the priority queues, highest first."""

    source: ConsumerChannel
    tag: int
    level: int
    queue: str
    body: bytes
    is_redelivered: bool


class ConsumerChannel:
    """Tracks the unacknowledged deliveries of one channel."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self._open: dict[int, None] = {}
        self._newest = 0
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._writer = FrameWriter(channel)
        on_closed(channel, self.lose)
        channel.on_consumer_cancel_callbacks.add(self._cancelled)

    def lose(self, reason: str) -> None:
        if not self.lost.done():
            self.lost.set_result(reason)

    @property
    def is_alive(self) -> bool:
        return not self.lost.done() and not self.channel.is_closed

    def track(self, tag: int) -> None:
        """Record a delivery. Tags must arrive in increasing order."""
        self._open[tag] = None
        self._newest = tag

    async def ack(self, tags: Iterable[int]) -> None:
        """Acknowledge messages, covering as many as possible with one cumulative ack."""
        settled = sorted(tag for tag in tags if tag in self._open)
        for tag in settled:
            del self._open[tag]
        oldest = next(iter(self._open), self._newest + 1)
        covered = [tag for tag in settled if tag < oldest]
        frames = [spec.Basic.Ack(covered[-1], multiple=True)] if covered else []
        await self._send(*frames, *map(spec.Basic.Ack, settled[len(covered) :]))

    async def requeue(self, tag: int) -> None:
        """Return the message to its queue."""
        if self._open.pop(tag, 0) is None:
            await self._send(spec.Basic.Nack(tag, requeue=True))

    async def stop(self, tags: Sequence[str]) -> None:
        """Cancel these consumers."""
        try:
            for tag in tags:
                if self.is_alive:
                    await guarded(self.channel.basic_cancel(tag, timeout=RPC_SECONDS))
        except CONNECTION_ERRORS as error:
            self.lose(str(error))

    async def close(self) -> None:
        await close_channel(self.channel)

    async def _send(self, *frames: spec.Basic.Ack | spec.Basic.Nack) -> None:
        """Call without awaiting after removing tags from `_open`, or a cumulative ack could overtake them."""
        if frames and self.is_alive:
            self._writer.put(b"".join(marshal(each, self.channel.number) for each in frames))
            await self._writer.flush()

    async def _cancelled(self, frame: spec.Basic.Cancel) -> None:
        self.lose(f"{DELETED} (consumer {frame.consumer_tag})")


class Subscription:
    """Consumers on the three priority queues."""

    def __init__(
        self,
        link: Link,
        names: QueueNames,
        consumer_id: str,
        shares: Sequence[int],
        receive: Callable[[Delivery], None],
    ) -> None:
        """`shares` lists the prefetch count of each consumer to start on every queue."""
        self._link = link
        self._names = names
        self._consumer_id = consumer_id
        self._shares = shares
        self._receive = receive
        self._tags: list[str] = []

    async def connect(self) -> ConsumerChannel:
        """Declare the queues and open a channel, without retries. Raises BrokerUnavailable or BadRequest."""
        queues = (*self._names.by_priority, self._names.dead)
        problems = await self._link.declare(*map(Declaration, queues))
        for queue, problem in zip(queues, problems, strict=True):
            if problem:
                log.warning("queue_differs", f"queue {queue!r} has other arguments: {problem}")
        self._tags = []
        return ConsumerChannel(await self._link.channel(confirms=False))

    async def consume(self, source: ConsumerChannel) -> None:
        """Start the consumers. Deliveries may arrive before this returns. Raises BrokerUnavailable."""
        channel = source.channel
        places: dict[str | None, tuple[int, str]] = {}
        Content(channel, partial(self._take, source, places))
        try:
            for level, queue in enumerate(self._names.by_priority):
                for share in self._shares:
                    await guarded(channel.basic_qos(prefetch_count=share, timeout=RPC_SECONDS))
                    tag = f"{self._consumer_id}_{len(self._tags)}"
                    places[tag] = level, queue
                    self._tags.append(tag)
                    await guarded(
                        channel.basic_consume(queue, _unused, consumer_tag=tag, timeout=RPC_SECONDS)
                    )
        except CONNECTION_ERRORS as error:
            await source.close()
            await self._link.drop()
            raise BrokerUnavailable(f"cannot consume from RabbitMQ: {error}") from error

    async def stop(self, source: ConsumerChannel) -> None:
        """Cancel the consumers. Delivered messages can still be acknowledged."""
        # `Recovery` compares consumer counts and relies on this order.
        await source.stop(self._tags[::-1])

    async def close(self) -> None:
        await self._link.close()

    def _take(
        self,
        source: ConsumerChannel,
        places: dict[str | None, tuple[int, str]],
        delivered: spec.Basic.Deliver,
        header: ContentHeader,
        body: bytes,
    ) -> None:
        """places: consumer tag -> (lane, queue)."""
        tag = delivered.delivery_tag
        assert tag is not None
        source.track(tag)
        is_redelivered = bool(delivered.redelivered) or REDELIVERED in (header.properties.headers or {})
        level, queue = places[delivered.consumer_tag]
        self._receive(Delivery(source, tag, level, queue, body, is_redelivered))


async def _unused(_: DeliveredMessage) -> None:
    """`Content` takes the messages."""
