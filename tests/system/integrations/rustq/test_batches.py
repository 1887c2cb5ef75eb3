"""Many jobs added at once: in their order, each once, and what one try did not queue the next one does."""

import asyncio
import json
from collections import Counter
from typing import Any

import pytest

from lab.servers import RabbitServer
from tests.system.integrations.rustq.places import Deployment
from tq.errors import BadRequest, OutcomeUnknown
from tq.integrations.rustq import AsyncQueue, JobOptions, JobStatus
from tq.integrations.rustq.rabbitmq import connection, publisher
from tq.integrations.rustq.rabbitmq.engine import ADD_BATCH_MAX


async def test_more_jobs_than_go_together_are_queued_in_their_order_and_kept(deployment: Deployment) -> None:
    total = 2 * ADD_BATCH_MAX + 7
    async with deployment.queue() as queue, deployment.stores() as (redis, channel):
        ids = await queue.add_many("work", range(total))
        main = await channel.get_queue(deployment.name)
        found = list[dict[str, Any]]()
        async with main.iterator(no_ack=True) as messages:
            while len(found) < total:
                found.append(json.loads((await anext(messages)).body))
        assert [each["id"] for each in found] == ids
        assert [bytes(each["payload"]) for each in found] == [b"%d" % number for number in range(total)]
        assert len(await queue.storage.get_documents(ids)) == total
        assert all(await redis.smismember("jobs:Pending", ids))


async def test_a_batch_whose_queue_was_deleted_is_queued_all_the_same(deployment: Deployment) -> None:
    async with deployment.queue() as queue, deployment.stores() as (_, channel):
        await queue.add("work", 0)
        await channel.queue_delete(deployment.name)
        ids = await queue.add_many("work", range(20))
        main = await channel.get_queue(deployment.name)
        found = [json.loads((await main.get(no_ack=True)).body)["id"] for _ in ids]
        assert Counter(found) == Counter(ids)


@pytest.mark.parametrize("number", [5, 2 * ADD_BATCH_MAX + 5])
async def test_jobs_that_cannot_be_queued_leave_no_record(deployment: Deployment, number: int) -> None:
    async with deployment.queue(timeout=180) as queue, deployment.stores() as (redis, channel):
        await channel.declare_queue(f"{deployment.name}.tq.delay.200", durable=True)
        before = await redis.scard("jobs:Pending")
        with pytest.raises(BadRequest, match="other arguments"):
            await queue.add_many("work", range(number), JobOptions(delay="200ms"))
        assert await redis.scard("jobs:Pending") == before


async def test_a_job_that_is_queued_keeps_its_record_when_it_is_added_again_without_rabbitmq(
    deployment: Deployment,
) -> None:
    async with (
        deployment.queue() as queue,
        AsyncQueue(deployment.name, deployment.redis_url, "amqp://127.0.0.1:1", timeout=0.1) as cut_off,
    ):
        job_id = await queue.add("work", 1)
        with pytest.raises(OutcomeUnknown, match="the job already exists"):
            await cut_off.add("work", 1, job_id=job_id)
        assert await queue.get_job_status(job_id) is JobStatus.PENDING


async def test_a_batch_that_rabbitmq_does_not_confirm_in_time_is_unknown_and_keeps_its_records(
    deployment: Deployment, rabbit_server: RabbitServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with deployment.queue(timeout="3s") as queue, deployment.stores() as (redis, _):
        await queue.add("work", 0)
        before = await redis.scard("jobs:Pending")
        monkeypatch.setattr(publisher, "CONFIRM_SECONDS", 0.2)
        for name in ("CONNECT_SECONDS", "RPC_SECONDS", "CLOSE_SECONDS"):
            monkeypatch.setattr(connection, name, 0.2)
        rabbit_server.pause()
        try:
            adding = asyncio.ensure_future(queue.add_many("work", range(3)))
            with pytest.raises(OutcomeUnknown):
                await adding
        finally:
            rabbit_server.resume()
        assert await redis.scard("jobs:Pending") == before + 3


@pytest.mark.parametrize("has_channel", [False, True])
async def test_adding_ends_in_its_time_though_rabbitmq_stands_still(
    deployment: Deployment, rabbit_server: RabbitServer, has_channel: bool
) -> None:
    async with deployment.queue(timeout="200ms") as queue:
        if has_channel:
            await queue.add("work", 0)
        rabbit_server.pause()
        try:
            async with asyncio.timeout(connection.CONNECT_SECONDS):
                with pytest.raises(OutcomeUnknown, match="did not answer within"):
                    await queue.add("work", 1)
        finally:
            rabbit_server.resume()


async def test_a_job_that_is_added_again_is_queued_as_it_is_kept(deployment: Deployment) -> None:
    async with deployment.queue() as queue, deployment.stores() as (_, channel):
        job_id = await queue.add("work", "first", JobOptions(priority="high"))
        high = await channel.get_queue(f"{deployment.name}.tq.high")
        lost = await high.get(no_ack=True)
        await queue.add("work", "second", job_id=job_id)
        assert (await high.get(no_ack=True)).body == lost.body


async def test_a_job_that_is_added_again_keeps_its_delay(deployment: Deployment) -> None:
    async with deployment.queue() as queue, deployment.stores() as (_, channel):
        job_id = await queue.add("work", "first", JobOptions(delay="1h"))
        await queue.add("work", "second", job_id=job_id)
        last = await queue.add("work", "last")
        main = await channel.get_queue(deployment.name)
        assert json.loads((await main.get(no_ack=True)).body)["id"] == last
