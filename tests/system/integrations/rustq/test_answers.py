"""Acknowledgements survive a lost connection and never cover another job's message."""

import asyncio
import random
from collections.abc import Sequence

import aio_pika
import pytest

from tests.support.waiting import DEADLINE_S
from tests.system.broker.stackduck.cutting import cutter
from tests.system.integrations.rustq.places import Deployment, Seen, ended, serving
from tq.integrations.rustq import AsyncQueue, Claim, JobStatus, Verdict, WorkerOptions
from tq.integrations.rustq.names import names_of
from tq.integrations.rustq.rabbitmq.connection import AmqpConnection
from tq.integrations.rustq.rabbitmq.consumer import Delivery, Subscription
from tq.integrations.rustq.redis_storage import RedisStorage

ACK = b"\x00\x3c\x00\x50"
"""What tells the frame: class 60, method 80."""
JOBS = 200


async def test_a_worker_goes_on_when_its_connection_is_lost_amid_its_answers(deployment: Deployment) -> None:
    async with cutter(deployment.rabbit_server.port) as way:
        amqp_url = deployment.amqp_url.replace(str(deployment.rabbit_server.port), str(way.port))
        async with AsyncQueue(deployment.name, deployment.redis_url, amqp_url) as queue:
            ids = await queue.add_many("work", range(JOBS))
            started, go = Seen(), asyncio.Event()

            async def work(data: object) -> None:
                await started(data)
                # The oldest runs on, so that each of the others is answered for by itself.
                await (go.wait() if data == 0 else started.count(JOBS))

            async with serving(queue, WorkerOptions(concurrency=JOBS, num_workers=1), work=work):
                way.mark = ACK
                await ended(queue, ids[-1])
                while not way.cuts:  # noqa: ASYNC110  the way has no event
                    await asyncio.sleep(0)
                way.mark = b""
                go.set()
                await ended(queue, ids[0])
                await ended(queue, await queue.add("work", JOBS))


@pytest.mark.parametrize("turns", range(4))
async def test_what_is_handed_back_is_not_acknowledged_with_later_ones(
    deployment: Deployment, turns: int
) -> None:
    """turns: of the loop, between the answers for the first messages and the one for the last."""
    bodies = {b"%d" % number for number in range(40)}

    async with deployment.stores() as (_, channel), asyncio.timeout(DEADLINE_S):
        main = await channel.declare_queue(deployment.name, durable=True)
        for body in bodies:
            await channel.default_exchange.publish(aio_pika.Message(body), deployment.name)
        came: asyncio.Queue[Delivery] = asyncio.Queue()
        link = AmqpConnection(deployment.amqp_url, "tests", random.Random(1))
        names = names_of(deployment.name)
        subscription = Subscription(link, names, "tests", (len(bodies),), came.put_nowait)
        source = await subscription.connect()
        await subscription.consume(source)
        *others, last = [await came.get() for _ in bodies]
        await subscription.stop(source)

        answers = [asyncio.create_task(source.requeue(each.tag)) for each in others]
        for _ in range(turns):
            await asyncio.sleep(0)
        await asyncio.gather(*answers, source.ack((last.tag,)))
        await source.close()
        await link.close()

        left = set()
        while (message := await main.get(no_ack=True, fail=False)) is not None:
            left.add(message.body)
        assert left == bodies - {last.body}


async def test_a_worker_that_is_closed_while_it_asks_for_a_job_leaves_none_that_seems_to_run(
    deployment: Deployment,
) -> None:
    has_asked, go = asyncio.Event(), asyncio.Event()

    class Slow(RedisStorage):
        async def begin_jobs(self, claims: Sequence[Claim], worker_id: str) -> Sequence[Verdict]:
            verdicts = await super().begin_jobs(claims, worker_id)
            has_asked.set()
            await go.wait()
            return verdicts

    async with deployment.queue(storage=Slow(deployment.redis_url)) as queue:
        job_id = await queue.add("work", 1)

        async def work(_: object) -> None: ...

        async with serving(queue, work=work) as worker:
            await asyncio.wait_for(has_asked.wait(), DEADLINE_S)
            worker.close()
            async with deployment.stores() as (_, channel):
                main = await channel.get_queue(deployment.name)
                while (await main.declare()).consumer_count:
                    pass
            for _ in range(1_000):  # of the loop's turns, in which it could go without the answer
                await asyncio.sleep(0)
            go.set()
        assert await queue.get_job_status(job_id) is JobStatus.COMPLETED
