"""Rate limits of job types on the stores. A slow machine cannot fail these upper bounds."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from lab.processes import broker_address
from lab.stackduck import start_broker_on_stores
from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.conditions import degraded, health, redis_outage
from tests.system.broker.stackduck.serving import admin, deployed, upgraded
from tests.system.broker.stackduck.workers import Worker, submit
from tq.broker.stackduck.backend import dispatcher, rate_limits
from tq.broker.stackduck.backend.intervals import Intervals
from tq.broker.stackduck.backend.recovery import monitor
from tq.errors import BadRequest, BrokerUnavailable, Unsupported
from tq.messages import GetTask, LimitKey, LimitOverride, ListLimits, SetLimit
from tq.model.ids import from_text

DAY_MS = 86_400_000
DAILY = SetLimit("type", "mail", 0, 1, DAY_MS)
CLEAR = SetLimit("type", "mail")


@pytest.fixture
def _no_sync(monkeypatch):
    """Brokers compare their limits with the stores only at startup."""
    monkeypatch.setattr(monitor, "LIMITS_S", 3_600)


async def names(broker):
    return [each.name for each in (await broker.ask(ListLimits())).overrides]


async def assert_starts(broker, count, job_type="mail"):
    """Enqueue more than `count` jobs, of which exactly that many start."""
    for _ in range(count + 2):
        await broker.enqueue(job_type=job_type)
    for _ in range(count):
        await broker.dequeued(job_type)
    await broker.enqueue(job_type="unlimited")
    await broker.dequeued("unlimited")  # so the earlier jobs are queued too
    assert await broker.dequeue(job_type) is None


@pytest.mark.usefixtures("_no_sync")
async def test_a_rate_holds_across_brokers_and_kinds_of_worker(servers):
    async with deployed(servers) as deployment:
        one, two, three = [await deployment.broker(Intervals()) for _ in range(3)]
        await one.ask(SetLimit("type", "mail", 0, 40, 1_000, 2))
        worker, started = Worker(one, "mail"), []
        await worker.register(100)

        async def consume():
            async for message in two.client.consume("mail", "other"):
                started.append(message.job)

        consumer = asyncio.create_task(consume())
        began_s = time.monotonic()
        await submit(two, "mail", 35)

        async def have_all_started():
            started.extend(filter(None, [await three.dequeue()]))
            count = len(started) + len(worker.tasks)
            assert count <= 2 + 40 * (time.monotonic() - began_s)
            return count == 35

        try:
            await async_wait_until(have_all_started, every=0.02)
        finally:
            consumer.cancel()


async def test_a_broker_wakes_up_for_the_next_token(servers, monkeypatch):
    monkeypatch.setattr(dispatcher, "POLL_S", 3_600)
    async with deployed(servers) as deployment:
        broker = await deployment.broker(Intervals())
        await broker.ask(SetLimit("type", "mail", 0, 20, 1_000))
        worker = Worker(broker, "mail")
        await worker.register(5)
        await submit(broker, "mail", 5)
        await async_wait_until(lambda: len(worker.tasks) == 5)


async def test_a_limit_is_listed_changed_and_cleared_at_any_broker(servers):
    async with deployed(servers) as deployment:
        one, other = await deployment.broker(Intervals()), await deployment.broker(Intervals())
        await one.ask(DAILY._replace(rate_burst=3))
        await assert_starts(other, 3)
        limits = await other.ask(ListLimits())
        assert limits.overrides == (LimitOverride("type", "mail", 0, 1, DAY_MS, 3),)
        assert limits.keys == (LimitKey("type", "mail", "", 0, 1, DAY_MS, 3, 3, 2, True),)
        view = await other.ask(GetTask(from_text(await other.enqueue())))
        assert "rate limit" in view.state_reason

        await other.ask(DAILY._replace(rate_count=2, rate_burst=3))
        assert await one.dequeue() is None, "a change grants no new burst"
        await other.ask(SetLimit("type", "mail", 0, 100, 1_000))
        await one.dequeued()
        await one.ask(DAILY)
        await one.ask(CLEAR)
        for _ in range(2):
            await other.dequeued()
        assert await names(other) == []


async def test_a_limited_type_does_not_hold_up_others_of_its_consumer(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await broker.ask(DAILY)
        await assert_starts(broker, 1)
        job_id = await broker.enqueue(job_type="other", priority=3)
        assert (await broker.client.consume("mail", "other").read()).job.id == job_id


async def test_concurrent_changes_of_any_job_type_are_all_kept(servers):
    job_types = {"%": "", "100%25": "100%", "revision": "revision", "é '\"*": "é '\"*", "a%0A": "a\n"}
    async with deployed(servers) as deployment:
        brokers = [await deployment.broker(), await deployment.broker()]
        wanted = [*job_types, "%00"]
        await asyncio.gather(
            *(brokers[n % 2].ask(DAILY._replace(name=name)) for n, name in enumerate(wanted))
        )
        assert sorted(await names(brokers[0])) == sorted(wanted)
        for job_type in job_types.values():
            await assert_starts(brokers[1], 1, job_type)


async def test_limits_that_the_stores_cannot_honour_are_refused(servers, monkeypatch):
    monkeypatch.setattr(rate_limits, "OVERRIDES_MAX", 1)
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await broker.ask(DAILY)
        for error, change in (
            (Unsupported, {"concurrency": 1}),
            (Unsupported, {"scope": "queue"}),
            (Unsupported, {"scope": "limit"}),
            (BadRequest, {"scope": "other"}),
            (BadRequest, {"name": "one too many"}),
        ):
            with pytest.raises(error):
                await broker.ask(DAILY._replace(**change))
        await broker.ask(CLEAR._replace(scope="queue"))
        assert await names(broker) == ["mail"]


async def test_limits_need_redis(servers):
    async with deployed(servers, with_redis=False) as deployment:
        broker = await deployment.broker()
        for request in (DAILY, ListLimits()):
            with pytest.raises(Unsupported, match="need Redis"):
                await broker.ask(request)


@pytest.mark.usefixtures("_no_sync")
async def test_limited_types_wait_while_redis_is_down(servers):
    async with deployed(servers) as deployment:
        one, other = await deployment.broker(), await deployment.broker()
        await one.ask(DAILY)
        async with redis_outage(servers, other):
            await assert_starts(other, 0)
            assert "rate limit" in "".join((await health(other)).problems)
            assert await names(other) == ["mail"]
            with pytest.raises(BrokerUnavailable):
                await other.ask(CLEAR)
        await assert_starts(other, 1)


async def test_a_limit_holds_while_postgres_is_down(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await broker.ask(DAILY)
        await submit(broker, "mail", 3)
        servers.postgres.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
            await broker.dequeued()
            with pytest.raises(BrokerUnavailable):
                await broker.ask(CLEAR)
            assert await broker.dequeue() is None
        finally:
            await asyncio.to_thread(servers.postgres.start)


async def test_jobs_that_a_full_redis_refused_do_not_bypass_the_limit(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await deployment.redis.config_set("maxmemory", 1)
        try:
            await broker.ask(DAILY)
            await assert_starts(broker, 0)
        finally:
            await deployment.redis.config_set("maxmemory", 0)
        await assert_starts(broker, 1)


@pytest.mark.usefixtures("_no_sync")
async def test_a_limit_holds_from_the_moment_that_redis_loses_its_data(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await broker.ask(DAILY)
        await deployment.redis.flushall()
        await assert_starts(broker, 1)


async def test_limits_survive_the_loss_of_redis_data_and_of_every_broker(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        for request in (DAILY, DAILY._replace(name="cleared"), CLEAR._replace(name="cleared")):
            await broker.ask(request)
        await broker.stop()
        await deployment.redis.flushall()

        broker = await deployment.broker()
        await assert_starts(broker, 1)
        assert await names(broker) == ["mail"]


async def test_limits_work_with_the_grants_of_an_older_release(servers):
    async with deployed(servers) as deployment, upgraded(deployment) as broker:
        await broker.ask(DAILY)
        await deployment.redis.flushall()
        await async_wait_until(lambda: deployment.redis.exists("tq:stackduck:limits"))
        await assert_starts(broker, 1)


async def test_tq_admin_sets_and_lists_a_limit(servers, tmp_path):
    async with deployed(servers) as deployment:
        stores = servers.redis, SimpleNamespace(url=deployment.database_url)
        with start_broker_on_stores(tmp_path, *stores) as broker:
            address = await asyncio.to_thread(broker_address, broker)
            await admin(deployment, address, "limits", "set", "--type", "mail", "--rate", "10/s")
            [override] = (await admin(deployment, address, "limits", "list"))["overrides"]
            assert (override["name"], override["rate"]) == ("mail", "10/s")
