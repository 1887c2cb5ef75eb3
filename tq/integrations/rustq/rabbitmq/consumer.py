"""Consumes and acknowledges a worker's messages on one channel.

Delivery tags are valid only on their channel, and RabbitMQ redelivers when it closes. Each delivery therefore
carries its `ConsumerChannel`, which discards acknowledgements once closed.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from aiormq import exceptions, spec
from aiormq.abc import DeliveredMessage
from aiormq.channel import Channel
from pamqp.frame import marshal

from tq.errors import BrokerUnavailable
from tq.integrations.rustq.names import Declaration, QueueNames
from tq.integrations.rustq.rabbitmq.connection import (
    CONNECTION_ERRORS,
    RPC_SECONDS,
    AmqpConnection,
    close_channel,
    guarded,
    on_closed,
)
from tq.integrations.rustq.rabbitmq.frame_writer import FrameWriter
from tq.telemetry.logs import get_logger

log = get_logger("rustq")

REDELIVERED = "x-tq-redelivered"
"""Header that preserves the redelivered flag when a message is republished."""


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
        self._open: dict[int, str] = {}
        """The queue of each unacknowledged tag."""
        self._exhausted: set[str] = set()
        """The queues that were empty while the channel had prefetch to spare, and have delivered nothing
        since.
        """
        self._newest = 0
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.queue_of: dict[str, str] = {}
        """The queue of each consumer tag, in the order started."""
        self.cancelled_queue: str | None = None
        """The queue of the first consumer that RabbitMQ cancelled."""
        self._writer = FrameWriter(channel)
        on_closed(channel, self.lose)
        channel.on_consumer_cancel_callbacks.add(self._cancelled)

    def lose(self, reason: str) -> None:
        if not self.lost.done():
            self.lost.set_result(reason)

    @property
    def is_alive(self) -> bool:
        return not self.lost.done() and not self.channel.is_closed

    def track(self, tag: int, queue: str) -> None:
        """Record a delivery. Tags must arrive in increasing order."""
        # aiormq drops deliveries for a cancelled consumer. A cumulative ack must not cover their tags.
        for each in range(self._newest + 1, tag + 1):
            self._open[each] = queue
        self._newest = tag
        self._exhausted.discard(queue)

    async def has_waiting(self, queue: str, prefetch: int) -> bool:
        """Whether RabbitMQ has messages for this channel that have not arrived. Usually needs no request."""
        if queue in self._exhausted or not self.is_alive:
            return False
        newest = self._newest
        has_room = sum(each == queue for each in self._open.values()) < prefetch
        try:
            # Messages that left the queue before the first reply arrive before the second.
            for _ in range(2):
                declared = await guarded(self.channel.queue_declare(queue, passive=True, timeout=RPC_SECONDS))
                if declared.message_count:
                    return True
        except CONNECTION_ERRORS as error:
            if isinstance(error, exceptions.ChannelNotFoundEntity):  # Ahead of the consumer's cancellation.
                self.cancelled_queue = self.cancelled_queue or queue
            self.lose(str(error))
            return False
        await asyncio.sleep(0)  # aiormq delivers each message in a task.
        if has_room and not any(each == queue and tag > newest for tag, each in self._open.items()):
            self._exhausted.add(queue)
        return False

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
        if self._open.pop(tag, None) is not None:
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
        """Write acknowledgement frames.

        Call it without awaiting after removing tags from `_open`, or a cumulative ack could overtake them.
        """
        if frames and self.is_alive:
            self._writer.put(b"".join(marshal(each, self.channel.number) for each in frames))
            await self._writer.flush()

    async def _cancelled(self, frame: spec.Basic.Cancel) -> None:
        if not self.lost.done():
            self.cancelled_queue = self.queue_of[str(frame.consumer_tag)]
            self.lose(f"RabbitMQ cancelled the consumer of {self.cancelled_queue!r}")


class Subscription:
    """Consumers on the three priority queues."""

    def __init__(
        self,
        link: AmqpConnection,
        names: QueueNames,
        consumer_id: str,
        shares: Sequence[int],
        receive: Callable[[Delivery], None],
    ) -> None:
        """Prepare to consume. `shares` lists the prefetch count of each consumer to start on every queue."""
        self._link = link
        self._names = names
        self._consumer_id = consumer_id
        self._shares = shares
        self._receive = receive

    async def connect(self) -> ConsumerChannel:
        """Declare the queues and open a channel, without retries. Raises BrokerUnavailable or BadRequest."""
        queues = (*self._names.by_priority, self._names.dead)
        problems = await self._link.declare(*map(Declaration, queues))
        for queue, problem in zip(queues, problems, strict=True):
            if problem:
                log.warning("queue_differs", f"queue {queue!r} has other arguments: {problem}")
        return ConsumerChannel(await self._link.channel(confirms=False))

    async def consume(self, source: ConsumerChannel) -> None:
        """Start the consumers. Deliveries may arrive before this returns. Raises BrokerUnavailable."""
        channel = source.channel
        try:
            for level, queue in enumerate(self._names.by_priority):
                on_message = partial(self._on_message, source, level, queue)
                for share in self._shares:
                    await guarded(channel.basic_qos(prefetch_count=share, timeout=RPC_SECONDS))
                    tag = f"{self._consumer_id}_{len(source.queue_of)}"
                    source.queue_of[tag] = queue
                    await guarded(
                        channel.basic_consume(queue, on_message, consumer_tag=tag, timeout=RPC_SECONDS)
                    )
        except CONNECTION_ERRORS as error:
            await source.close()
            await self._link.drop()
            raise BrokerUnavailable(f"cannot consume from RabbitMQ: {error}") from error

    async def stop(self, source: ConsumerChannel) -> None:
        """Cancel the consumers. Delivered messages can still be acknowledged."""
        # `Recovery` compares consumer counts and relies on this order.
        await source.stop(list(reversed(source.queue_of)))

    async def close(self) -> None:
        await self._link.close()

    async def _on_message(
        self, source: ConsumerChannel, level: int, queue: str, message: DeliveredMessage
    ) -> None:
        """Receive a message. aiormq starts a task per message.

        They stay in order because this never awaits.
        """
        tag = message.delivery_tag
        assert tag is not None
        source.track(tag, queue)
        is_redelivered = bool(message.redelivered) or REDELIVERED in (message.header.properties.headers or {})
        self._receive(Delivery(source, tag, level, queue, message.body, is_redelivered))
