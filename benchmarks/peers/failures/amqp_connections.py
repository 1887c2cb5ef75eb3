"""RabbitMQ's counterparts of the minimal clients in `benchmarks.fleet.connections`.

A full client library would take CPU time from the brokers, which share the machine.
"""

import asyncio
import struct
from abc import ABC, abstractmethod
from collections import deque
from random import Random

from pamqp import commands
from pamqp.body import ContentBody
from pamqp.commands import Basic
from pamqp.constants import FRAME_MAX_SIZE, FRAME_METHOD
from pamqp.frame import marshal
from pamqp.header import ContentHeader, ProtocolHeader

from benchmarks.cluster_lab import PAYLOAD
from benchmarks.fleet.connections import SLOTS, TASK_SECONDS_MAX, Connection
from benchmarks.fleet.pacer import Pacer

CHANNEL = 1
PERSISTENT = 2
FRAME_HEADER = struct.Struct(">BHI")
"""The type, the channel and the payload's size. One more byte follows the payload."""
METHOD_BYTES = 4
TAG_BYTES = 8
REFUSALS = {
    each.index for each in (commands.Connection.Close, commands.Channel.Close, Basic.Nack, Basic.Cancel)
}


class AmqpConnection(Connection, ABC):
    """The handshake and framing of AMQP 0-9-1, with one channel."""

    def __init__(self, pacer: Pacer, *setup: bytes) -> None:
        """setup: the channel's first requests, each sent after the reply to the one before."""
        super().__init__(pacer)
        self._received = b""
        log_in = marshal(commands.Connection.StartOk(response="\0guest\0guest"), 0)
        tune = marshal(commands.Connection.TuneOk(CHANNEL, FRAME_MAX_SIZE, heartbeat=0), 0)
        open_host = marshal(commands.Connection.Open(), 0)
        self._handshake = deque((log_in, tune + open_host, marshal(commands.Channel.Open(), CHANNEL), *setup))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._transport.write(ProtocolHeader().marshal())

    def data_received(self, data: bytes) -> None:
        data = self._received + data
        while len(data) >= FRAME_HEADER.size:
            kind, _, size = FRAME_HEADER.unpack_from(data)
            end = FRAME_HEADER.size + size
            if len(data) <= end:
                break
            if kind == FRAME_METHOD:
                self._dispatch(data[FRAME_HEADER.size : end])
            data = data[end + 1 :]
        self._received = data

    def _dispatch(self, payload: bytes) -> None:
        method = int.from_bytes(payload[:METHOD_BYTES])
        if method in REFUSALS:
            self._pacer.fail(f"the broker refused a request: {payload!r}")
        elif self._handshake:
            self._transport.write(self._handshake.popleft())
        else:
            self.ready.set()
            self._on_method(method, payload[METHOD_BYTES:])

    @abstractmethod
    def _on_method(self, method: int, arguments: bytes) -> None: ...


class Sender(AmqpConnection):
    """Publishes one persistent message at a time, and waits for its confirm."""

    def __init__(self, pacer: Pacer, queue: str) -> None:
        super().__init__(pacer, marshal(commands.Confirm.Select(), CHANNEL))
        header = ContentHeader(body_size=len(PAYLOAD), properties=Basic.Properties(delivery_mode=PERSISTENT))
        frames = (Basic.Publish(routing_key=queue), header, ContentBody(PAYLOAD))
        self._message = b"".join(marshal(each, CHANNEL) for each in frames)

    def _on_method(self, method: int, arguments: bytes) -> None:
        if method in (Basic.Ack.index, commands.Confirm.SelectOk.index):
            self._pacer.offer(self._send)

    def _send(self) -> None:
        self._transport.write(self._message)


class Worker(AmqpConnection):
    """Acknowledges each message after a random time. AMQP has no reply to that, so it counts at once."""

    def __init__(self, pacer: Pacer, queue: str, number: int) -> None:
        setup = (Basic.Qos(prefetch_count=SLOTS), Basic.Consume(queue=queue))
        super().__init__(pacer, *(marshal(each, CHANNEL) for each in setup))
        self._random = Random(number)
        self._loop = asyncio.get_running_loop()

    def _on_method(self, method: int, arguments: bytes) -> None:
        if method == Basic.Deliver.index:
            start = 1 + arguments[0]  # the consumer's name and its length come first
            tag = int.from_bytes(arguments[start : start + TAG_BYTES])
            self._loop.call_later(self._random.random() * TASK_SECONDS_MAX, self._finish, tag)

    def _finish(self, tag: int) -> None:
        self._transport.write(marshal(Basic.Ack(tag), CHANNEL))
        self._pacer.complete(1)
