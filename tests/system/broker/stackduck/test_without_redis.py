"""Purging and settling by id during a Redis outage."""

import pytest

from tests.system.broker.stackduck.conditions import redis_outage
from tests.system.broker.stackduck.serving import Servers, deployed
from tq.errors import BrokerUnavailable
from tq.messages import Cancel, Purge, Purged
from tq.model.ids import from_text
from tq.model.task import CANCELLED, PENDING


async def test_purge_is_refused_until_redis_is_back_and_leaves_nothing_to_run(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        waiting, cancelled = await broker.enqueue(), await broker.enqueue()
        assert len(await deployment.queue()) == 2
        async with redis_outage(servers, broker):
            await broker.ask(Cancel(from_text(cancelled)))
            for state in (PENDING, CANCELLED):
                with pytest.raises(BrokerUnavailable, match="Redis is unavailable"):
                    await broker.ask(Purge(state=state))
            assert await deployment.status(waiting) == "Queued"
        assert await broker.ask(Purge(state=CANCELLED)) == Purged(1, False)
        assert (await broker.dequeued()).id == waiting
        assert await broker.dequeue() is None


async def test_failure_that_is_reported_again_spends_no_retry(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue(max_retries=1, delay=600)
        await broker.dequeued()
        async with redis_outage(servers, broker):
            assert await broker.fail(job_id) and await broker.fail(job_id)
            assert await deployment.status(job_id) == "Queued"
            await deployment.sql("UPDATE jobs SET scheduled_at = NOW() - INTERVAL '1 second'")
            assert not await broker.fail(job_id), "it is due, and a StackDuck server may have handed it out"
            row = await deployment.row(job_id)
            assert (row["status"], row["retry_count"]) == ("Queued", 1)
