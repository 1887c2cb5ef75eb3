"""Messages from RabbitMQ to one worker, and the answers back, on one channel that is made again when it is lost.

A message belongs to the channel it came on: when that is gone, RabbitMQ hands the message to somebody again, and answers
for it have nowhere to go. So every delivery carries its `Feed`, and answers for a dead feed are dropped.

Messages out of the frames of one channel, without a task for each.

The library puts every frame into the channel's queue, reads it there in a task, and makes one more task for every message:
a fifth of what a worker spends on a job. What is delivered is put together here instead, where the connection hands its
frames over; all other frames go the library's way.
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
    LOST,
    RPC_SECONDS,
    Link,
    answered,
    close_channel,
    on_closed,
)
from tq.integrations.rustq.rabbitmq.frame_writer import Outbox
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
"""Header of a message that was put off: it had been redelivered before, which RabbitMQ does not know of a new message."""

DELETED = "the queue was deleted"
"""How the reason begins when RabbitMQ ended a consumer, which it does for this."""


class Delivery(NamedTuple):
    """One message in hand. lane: 0 goes first. queue: where it was read."""

    feed: Feed
    tag: int
    lane: int
    queue: str
    body: bytes
    is_redelivered: bool


class Feed:
    """One channel's deliveries, until it is lost."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self._open: dict[int, None] = {}
        self._newest = 0
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._outbox = Outbox(channel)
        on_closed(channel, self.lose)
        channel.on_consumer_cancel_callbacks.add(self._cancelled)

    def lose(self, reason: str) -> None:
        if not self.lost.done():
            self.lost.set_result(reason)

    @property
    def is_alive(self) -> bool:
        return not self.lost.done() and not self.channel.is_closed

    def took(self, tag: int) -> None:
        """A message came; RabbitMQ numbers them upwards."""
        self._open[tag] = None
        self._newest = tag

    async def ack(self, tags: Iterable[int]) -> None:
        """Answer for these, which have ended. As many as possible in one frame: it says `this one and all before`."""
        settled = sorted(tag for tag in tags if tag in self._open)
        for tag in settled:
            del self._open[tag]
        oldest = next(iter(self._open), self._newest + 1)
        covered = [tag for tag in settled if tag < oldest]
        answers = [spec.Basic.Ack(covered[-1], multiple=True)] if covered else []
        await self._answer(*answers, *map(spec.Basic.Ack, settled[len(covered) :]))

    async def give_back(self, tag: int) -> None:
        """Let somebody else have it."""
        if self._open.pop(tag, 0) is None:
            await self._answer(spec.Basic.Nack(tag, requeue=True))

    async def stop(self, tags: Sequence[str]) -> None:
        """No more messages."""
        try:
            for tag in tags:
                if self.is_alive:
                    await answered(self.channel.basic_cancel(tag, timeout=RPC_SECONDS))
        except LOST as error:
            self.lose(str(error))

    async def close(self) -> None:
        await close_channel(self.channel)

    async def _answer(self, *answers: spec.Basic.Ack | spec.Basic.Nack) -> None:
        """Nobody waits between taking a tag out of `_open` and this: an answer for `all before` would overtake the tag's own."""
        if answers and self.is_alive:
            self._outbox.put(b"".join(marshal(each, self.channel.number) for each in answers))
            await self._outbox.emptied()

    async def _cancelled(self, frame: spec.Basic.Cancel) -> None:
        self.lose(f"{DELETED} (consumer {frame.consumer_tag})")


class Subscription:
    """Consumers on the lanes of one queue."""

    def __init__(
        self,
        link: Link,
        names: QueueNames,
        consumer_id: str,
        shares: Sequence[int],
        receive: Callable[[Delivery], None],
    ) -> None:
        """shares: how many messages each consumer may have in hand. There is one for each of them on every lane."""
        self._link = link
        self._names = names
        self._consumer_id = consumer_id
        self._shares = shares
        self._receive = receive
        self._tags: list[str] = []

    async def connect(self) -> Feed:
        """Declare the queues and open a channel. One try. Raises BrokerUnavailable, BadRequest."""
        queues = (*self._names.lanes, self._names.dead)
        problems = await self._link.declare(*map(Declaration, queues))
        for queue, problem in zip(queues, problems, strict=True):
            if problem:
                log.warning("queue_differs", f"queue {queue!r} is not as tq makes it: {problem}")
        self._tags = []
        return Feed(await self._link.channel(confirms=False))

    async def consume(self, feed: Feed) -> None:
        """Begin. Messages come before this returns. Raises BrokerUnavailable."""
        channel = feed.channel
        places: dict[str | None, tuple[int, str]] = {}
        Content(channel, partial(self._take, feed, places))
        try:
            for lane, queue in enumerate(self._names.lanes):
                for share in self._shares:
                    await answered(channel.basic_qos(prefetch_count=share, timeout=RPC_SECONDS))
                    tag = f"{self._consumer_id}_{len(self._tags)}"
                    places[tag] = lane, queue
                    self._tags.append(tag)
                    await answered(
                        channel.basic_consume(queue, _unused, consumer_tag=tag, timeout=RPC_SECONDS)
                    )
        except LOST as error:
            await feed.close()
            await self._link.drop()
            raise BrokerUnavailable(f"RabbitMQ did not let the worker consume: {error}") from error

    async def stop(self, feed: Feed) -> None:
        """No more messages; those in hand may still be answered for."""
        # The last lane first, as whoever counts consumers expects; see `Recovery`.
        await feed.stop(self._tags[::-1])

    async def close(self) -> None:
        await self._link.close()

    def _take(
        self,
        feed: Feed,
        places: dict[str | None, tuple[int, str]],
        delivered: spec.Basic.Deliver,
        header: ContentHeader,
        body: bytes,
    ) -> None:
        """places: consumer tag -> (lane, queue)."""
        tag = delivered.delivery_tag
        assert tag is not None
        feed.took(tag)
        is_redelivered = bool(delivered.redelivered) or REDELIVERED in (header.properties.headers or {})
        lane, queue = places[delivered.consumer_tag]
        self._receive(Delivery(feed, tag, lane, queue, body, is_redelivered))


async def _unused(_: DeliveredMessage) -> None:
    """`Content` takes the messages."""
