"""Messages put together from a channel's frames, and everything else left to the library."""

import asyncio
import random

import aio_pika

from tests.support.waiting import DEADLINE_S
from tests.system.integrations.rustq.places import Deployment
from tq.integrations.rustq.names import names_of
from tq.integrations.rustq.rabbitmq.connection import AmqpConnection
from tq.integrations.rustq.rabbitmq.consumer import Delivery, Subscription


async def test_bodies_come_from_rabbitmq_as_they_were_published_and_calls_are_answered_between_them(
    deployment: Deployment,
) -> None:
    bodies = [random.Random(size).randbytes(size) for size in (0, 1, 300_000, 131_064, 131_065, 0, 5)]
    taken: list[Delivery] = []
    arrived = asyncio.Event()

    def receive(each: Delivery) -> None:
        taken.append(each)
        arrived.set()

    link = AmqpConnection(deployment.amqp_url, "tests", random.Random(1))
    subscription = Subscription(link, names_of(deployment.name), "worker", [10], receive)
    source = await subscription.connect()
    async with asyncio.timeout(DEADLINE_S), deployment.stores() as (_, channel):
        for number, body in enumerate(bodies):
            message = aio_pika.Message(body, headers={"number": number})
            await channel.default_exchange.publish(message, deployment.name)
        await subscription.consume(source)
        while len(taken) < len(bodies):
            await source.channel.basic_qos(prefetch_count=10)
            arrived.clear()
            if len(taken) < len(bodies):
                await arrived.wait()
        assert [(each.queue, each.body) for each in taken] == [(deployment.name, body) for body in bodies]
        await source.ack([each.tag for each in taken])
    await source.close()
    await subscription.close()
