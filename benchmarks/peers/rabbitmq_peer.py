"""A RabbitMQ quorum queue through pika, with no task framework. This module is also the consumer.

Messages are persistent and confirmed. The body is the bare argument, and the `type` property names the task.
"""

import argparse
import os
from functools import cache, partial
from typing import Any

import pika

from benchmarks.peers.workloads import IO_S, PAYLOAD, block_on_io, burn_cpu, record_start

SERVER = pika.URLParameters(os.environ["PEERS_ADDRESS"])
QUEUE = "tasks"
BODY = PAYLOAD.encode()
PREFETCH = int(os.environ.get("PREFETCH", "0"))
UNLIMITED_PREFETCH = 2_000
"""What a quorum queue uses for a consumer that sets no limit."""


class Publisher:
    """Pipelines messages and then waits for their confirms, which pika's blocking channel cannot do."""

    def __init__(self) -> None:
        self._channel: Any = None
        self._published = 0
        self._unconfirmed: set[int] = set()
        self._loop = pika.SelectConnection(SERVER, on_open_callback=self._on_connected).ioloop
        self._loop.start()
        self._loop.activate_poller()

    def publish(self, task: str, count: int) -> None:
        properties = pika.BasicProperties(type=task, delivery_mode=pika.DeliveryMode.Persistent)
        for _ in range(count):
            self._channel.basic_publish("", QUEUE, BODY, properties)
        self._unconfirmed.update(range(self._published + 1, self._published + count + 1))
        self._published += count
        while self._unconfirmed:
            self._loop.poll()
            self._loop.process_timeouts()

    def _on_connected(self, connection: Any) -> None:
        connection.channel(on_open_callback=self._on_channel)

    def _on_channel(self, channel: Any) -> None:
        self._channel = channel
        channel.confirm_delivery(self._on_confirm, callback=lambda _: self._loop.stop())

    def _on_confirm(self, frame: Any) -> None:
        confirm = frame.method
        if not isinstance(confirm, pika.spec.Basic.Ack):
            raise ConnectionError("RabbitMQ rejected a message")
        if confirm.multiple:
            self._unconfirmed = {tag for tag in self._unconfirmed if tag > confirm.delivery_tag}
        else:
            self._unconfirmed.discard(confirm.delivery_tag)


def send(task: str, count: int) -> None:
    for _ in range(count):
        _publisher().publish(task, 1)


def send_many(task: str, count: int) -> None:
    _publisher().publish(task, count)


def count_unfinished() -> int:
    """AMQP reports only ready messages. While there are any, each consumer also holds a full prefetch."""
    queue = _channel().queue_declare(QUEUE, passive=True).method
    held = queue.consumer_count * (PREFETCH or UNLIMITED_PREFETCH) if queue.message_count else 0
    return int(queue.message_count + held)


def create_queue() -> None:
    """Create the queue with a replica on every node."""
    _channel().queue_declare(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})


def delete_queue() -> None:
    _channel().queue_delete(QUEUE)


@cache
def _publisher() -> Publisher:
    return Publisher()


@cache
def _channel() -> Any:
    return pika.BlockingConnection(SERVER).channel()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--ack-every", type=int, default=1, help="acknowledge this many messages at once")
    parser.add_argument("--nonblocking-io", action="store_true", help="wait with a timer instead of sleeping")
    arguments = parser.parse_args()
    channel = _channel()

    def finish(tag: int) -> None:
        if tag % arguments.ack_every == 0:
            channel.basic_ack(tag, multiple=arguments.ack_every > 1)

    def on_message(_: object, delivery: Any, properties: Any, body: bytes) -> None:
        if properties.type == "io" and arguments.nonblocking_io:
            channel.connection.call_later(IO_S, partial(finish, delivery.delivery_tag))
            return
        if properties.type == "io":
            block_on_io()
        elif properties.type == "cpu":
            burn_cpu()
        elif properties.type == "started":
            record_start()
        finish(delivery.delivery_tag)

    channel.basic_qos(prefetch_count=PREFETCH)
    channel.basic_consume(QUEUE, on_message)
    channel.start_consuming()


if __name__ == "__main__":
    main()
