"""RabbitMQ quorum queues through py-amqp, with confirms. This module is also the worker.

A result is a message in a second queue. A task is acknowledged once its result is confirmed.
"""

import json
import os
import sys
from functools import cache
from threading import Thread, get_ident
from typing import Any
from urllib.parse import urlsplit

import amqp

from benchmarks.large.workload import ADDRESS_VARIABLE, Order, echo

TASKS, RESULTS = "tasks", "results"
PREFETCH = 8


@cache
def _channel(_thread: int, *, confirms: bool) -> Any:
    server = urlsplit(os.environ[ADDRESS_VARIABLE])
    connection = amqp.Connection(f"{server.hostname}:{server.port}", confirm_publish=confirms)
    connection.connect()
    channel = connection.channel()
    for queue in (TASKS, RESULTS):
        channel.queue_declare(queue, durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
    return channel


def _publish(queue: str, order: Order, *, confirms: bool = True) -> None:
    message = amqp.Message(json.dumps(order), delivery_mode=2)
    _channel(get_ident(), confirms=confirms).basic_publish(message, "", queue)


def send(order: Order) -> None:
    _publish(TASKS, order)


def send_many(orders: list[Order]) -> None:
    """Only the last message waits for its confirm."""
    for order in orders[:-1]:
        _publish(TASKS, order, confirms=False)
    _channel(get_ident(), confirms=False).queue_declare(TASKS, passive=True)
    send(orders[-1])


def _consume() -> None:
    channel = _channel(get_ident(), confirms=True)
    waiting: list[Any] = []
    channel.basic_qos(0, PREFETCH, False)
    channel.basic_consume(TASKS, callback=waiting.append)
    while True:
        while not waiting:
            channel.connection.drain_events()
        message = waiting.pop(0)
        _publish(RESULTS, echo(json.loads(message.body)))
        channel.basic_ack(message.delivery_tag)


if __name__ == "__main__":
    for _ in range(int(sys.argv[1])):
        Thread(target=_consume).start()
