"""Messages with confirms: each learns what became of itself, and those of one turn leave in one write."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiormq import exceptions
from pamqp.common import FieldTable

from lab.servers import RabbitServer
from tests.support.waiting import DEADLINE_S
from tests.system.integrations.rustq.places import Deployment
from tq.integrations.rustq.rabbitmq.connection import AmqpConnection, close_channel
from tq.integrations.rustq.rabbitmq.publisher import CONTENT_TYPE, PERSISTENT, ConfirmChannel

FULL: FieldTable = {"x-max-length": 1, "x-overflow": "reject-publish"}


@asynccontextmanager
async def confirming(deployment: Deployment) -> AsyncIterator[ConfirmChannel]:
    """A channel to RabbitMQ on which nobody else publishes, and the deployment's queue."""
    link = AmqpConnection(deployment.amqp_url, "tests", random.Random(1))
    channel = await link.channel(confirms=True)
    await channel.queue_declare(deployment.name, durable=True)
    try:
        async with asyncio.timeout(DEADLINE_S):
            yield ConfirmChannel(channel)
    finally:
        await close_channel(channel)
        await link.close()


async def test_messages_arrive_in_the_order_sent(deployment: Deployment) -> None:
    bodies = [b"%d" % number for number in range(50)]
    async with confirming(deployment) as confirms, deployment.stores() as (_, channel):
        await asyncio.gather(*[confirms.send(body, queue=deployment.name) for body in bodies[:40]])
        await asyncio.gather(*[confirms.send(body, queue=deployment.name) for body in bodies[40:]])
        queue = await channel.get_queue(deployment.name)
        assert [(await queue.get(no_ack=True)).body for _ in bodies] == bodies


async def test_confirmed_message_is_persistent_json_with_its_headers(deployment: Deployment) -> None:
    async with confirming(deployment) as confirms, deployment.stores() as (_, channel):
        await confirms.send(b"{}", queue=deployment.name, headers={"x-tq-reason": "why", "x-tq-at": 7})
        message = await (await channel.get_queue(deployment.name)).get(no_ack=True)
        assert (message.delivery_mode, message.content_type) == (PERSISTENT, CONTENT_TYPE)
        assert message.headers == {"x-tq-reason": "why", "x-tq-at": 7}


async def test_each_of_a_mixed_lot_learns_what_became_of_itself(deployment: Deployment) -> None:
    full, missing = f"{deployment.name}-full", f"{deployment.name}-missing"
    async with confirming(deployment) as confirms, deployment.stores() as (_, channel):
        await confirms.channel.queue_declare(full, durable=True, arguments=FULL)
        await confirms.send(b"first", queue=full)
        names = [deployment.name, missing, full, full, missing, deployment.name, deployment.name]
        sent = [confirms.send(b"%d" % n, queue=name) for n, name in enumerate(names)]
        ends = await asyncio.gather(*sent, return_exceptions=True)

        expected = {missing: exceptions.PublishError, full: exceptions.DeliveryError}
        for name, end in zip(names, ends, strict=True):
            assert (type(end) is expected[name]) if name in expected else not isinstance(end, Exception), end
        queue = await channel.get_queue(deployment.name)
        assert [(await queue.get(no_ack=True)).body for _ in range(3)] == [b"0", b"5", b"6"]


@pytest.mark.parametrize("frames", [0, 1, 3])
async def test_body_of_any_number_of_frames_arrives_whole(deployment: Deployment, frames: int) -> None:
    async with confirming(deployment) as confirms, deployment.stores() as (_, channel):
        body = random.Random(frames).randbytes(frames * confirms.channel.max_content_size)
        for sent in (body, body + b"x"):
            await confirms.send(sent, queue=deployment.name)
            message = await (await channel.get_queue(deployment.name)).get(no_ack=True)
            assert message.body == sent


async def test_lost_channel_fails_pending_and_later_publishes(
    deployment: Deployment, rabbit_server: RabbitServer
) -> None:
    async with confirming(deployment) as confirms:
        rabbit_server.pause()
        try:
            sent = [confirms.send(b"1", queue=deployment.name) for _ in range(50)]
            # Some await confirms, some await aiormq's write queue, and the last has not started.
            await asyncio.sleep(0)
            sent.append(confirms.send(b"2", queue=deployment.name))
            closing = asyncio.ensure_future(confirms.channel.connection.close())
            ends = await asyncio.gather(*sent, return_exceptions=True)
        finally:
            rabbit_server.resume()
        assert [type(end) for end in ends] == [exceptions.ChannelInvalidStateError] * 51
        with pytest.raises(exceptions.ChannelInvalidStateError):
            confirms.send(b"3", queue=deployment.name)
        await asyncio.gather(closing, return_exceptions=True)
