"""A worker resumes its leases on another broker."""

import asyncio

import pytest

from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.broker.stackduck.conditions import (
    brokers_alive,
    degraded,
    has_none,
    healthy,
    until_redis_has,
)
from tests.system.broker.stackduck.cutting import Cutter, cutter
from tests.system.broker.stackduck.pace import NO_ORPHANS, PACE
from tests.system.broker.stackduck.serving import SHORT_GRACE_MS, Broker, Servers, deployed
from tests.system.broker.stackduck.workers import Worker, at_work, submit
from tq.broker.stackduck.stores.availability import StoreStatus
from tq.broker.stackduck.stores.redis_queue import Lease, RedisQueue, member_of
from tq.clock import SystemClock
from tq.messages import SETTLED_OK, Claim, Claimed, SetCapacity, Settled
from tq.model.ids import new_id, to_text

SESSION_ID = new_id()
PATIENT = PACE._replace(sweep_ms=60_000)
"""Intervals too long to elapse during a test."""


async def has(worker: Worker, count: int) -> bool:
    """So many jobs, those that are done included."""
    return len(worker.tasks) == count


def moves_amid_a_sweep(way: Cutter, worker: Worker, broker: Broker) -> asyncio.Event:
    """Move the worker here while the broker behind `way` scans. The event is set after that sweep."""
    is_over = asyncio.Event()

    async def begin_again() -> None:
        way.mark = b""
        is_over.set()

    async def move() -> None:
        way.mark, way.before = b"tq:stackduck:sweeper", begin_again
        await worker.move(broker, 1)

    way.mark, way.before = b"ZSCAN\r\n$17\r\nStackduck:running", move
    return is_over


@pytest.mark.parametrize("comes_back", [False, True], ids=["there", "there-and-back"])
async def test_job_of_a_worker_that_goes_to_another_broker_stays_with_it(
    servers: Servers, comes_back: bool
) -> None:
    async with deployed(servers) as deployment:
        left, last = await deployment.broker(grace_ms=SHORT_GRACE_MS), await deployment.broker()
        worker, task = await at_work(last if comes_back else left, "mail")

        if comes_back:
            await worker.move(left, 1)
        await worker.move_unnoticed(last, 1)
        await async_wait_until(lambda: has_none(left))
        await left.stop()

        assert (await deployment.queue(), len(await deployment.running())) == ([], 1)
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))
        assert (await deployment.queue(), await deployment.running(), len(worker.tasks)) == ([], [], 1)


async def test_worker_that_returns_is_not_handed_what_it_has_ended_at_another_broker(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(PATIENT), await deployment.broker(PATIENT)
        worker, task = await at_work(first, "mail")
        await worker.move(second, 1)
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))
        worker.tasks.clear()

        await worker.move(first, 1)

        await submit(first, "mail", 1)
        await async_wait_until(lambda: has(worker, 1))
        assert worker.tasks[0].task_id != task.task_id


async def test_job_of_a_worker_that_leaves_a_broker_that_stops_stays_with_it(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        worker, task = await at_work(first, "mail")

        await worker.move(second, 1)
        await first.stop()

        assert await deployment.queue() == []
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))


async def test_job_of_a_worker_whose_broker_stops_stays_with_it_and_a_consumers_goes_back(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        worker, task = await at_work(first, "mail")
        job_id = await first.enqueue(job_type="sms")
        assert (await first.dequeued("sms")).id == job_id

        await first.stop()

        assert (await second.dequeued("sms")).id == job_id
        assert await deployment.queue() == []
        await worker.move(second, 1)
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))


@pytest.mark.parametrize(
    ("token", "are_new", "owner"),
    [
        (4, True, "second"),
        (4, False, "second"),
        (5, True, "second"),
        (5, False, "first"),
        (6, True, "first"),
    ],
    ids=["older", "older-extended", "taken-over", "takes-over", "newer"],
)
async def test_broker_that_was_down_takes_back_no_lease_that_another_one_has_by_now(
    servers: Servers, token: int, are_new: bool, owner: str
) -> None:
    async with deployed(servers) as deployment:
        job_id = new_id()
        member = member_of(job_id, b"{}")
        await deployment.redis.zadd("Stackduck:running", {member: 9e9})
        await deployment.redis.hset("tq:stackduck:leases", to_text(job_id), "5:9000000000000:second")
        first = RedisQueue(
            deployment.redis_url, StoreStatus("Redis", SystemClock()), broker="first", alive_ms=60_000
        )
        await first.probe()

        await first.hold([(Lease(job_id, token, 9_000_000_000_000, "first"), member)], are_new=are_new)

        [lease] = await first.lease_of([job_id])
        await first.close()
        assert lease is not None and lease.broker == owner


@pytest.mark.parametrize("place", [0, 1])
async def test_worker_that_also_lists_an_earlier_attempt_loses_only_that(servers, place):
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        worker, task = await at_work(first, "mail")
        worker.tasks.insert(place, task._replace(token=task.token - 1))

        registered = await worker.move(second, 1)

        assert registered.lost == ((task.task_id, task.token - 1),)
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))


async def test_worker_that_registers_twice_at_once_keeps_its_job(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        worker, task = await at_work(first, "mail")

        await asyncio.gather(worker.move(second, 1), worker.move(second, 1))

        assert worker.aborted == []
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))


async def test_capacity_is_respected_while_leases_are_adopted(servers: Servers) -> None:
    async with deployed(servers) as deployment, cutter(servers.redis.port) as way:
        first = await deployment.broker()
        deployment.redis_url = deployment.redis_url.replace(str(servers.redis.port), str(way.port))
        second = await deployment.broker()
        worker, task = await at_work(first, "mail")
        other = Worker(second, "other")
        await other.register(1)

        async def more_comes() -> None:
            way.mark = b""
            await submit(second, "mail", 1)
            for _ in range(2):  # answered when everybody was handed what there is
                await other.ask(SetCapacity(1))

        way.mark, way.before = b"HMGET", more_comes
        await worker.move(second, 1)

        assert not way.mark
        assert worker.tasks == [task]


async def test_job_of_a_dead_broker_stays_with_its_worker_that_moves_while_it_is_being_swept(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment, cutter(servers.redis.port) as way:
        direct = deployment.redis_url
        deployment.redis_url = direct.replace(str(servers.redis.port), str(way.port))
        sweeper = await deployment.broker(NO_ORPHANS)
        [name] = await async_wait_until(lambda: brokers_alive(deployment))
        await deployment.redis.set("tq:stackduck:sweeper", name)  # and for good
        deployment.redis_url = direct
        other = await deployment.broker()
        worker, task = await at_work(sweeper, "mail")
        # The sweeper has found a lease of a broker that is gone, and looks for what ran there.
        is_over = moves_amid_a_sweep(way, worker, other)
        lease = f"{task.token}:9000000000000:{to_text(new_id())}"
        await deployment.redis.hset("tq:stackduck:leases", to_text(task.task_id), lease)
        await is_over.wait()
        await sweeper.stop()  # what it has begun is done then

        assert (await deployment.queue(), len(await deployment.running())) == ([], 1)
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))


async def test_a_claim_ends_when_its_worker_registers_again(servers: Servers) -> None:
    """Otherwise the next job would be sent to the old connection."""

    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        before, again = (Worker(broker, "mail", SESSION_ID) for _ in range(2))
        await before.register(1)
        claim = asyncio.ensure_future(before.ask(Claim(1, wait_ms=30_000)))
        await asyncio.sleep(0)  # it is asked
        await again.register(1)
        await submit(broker, "mail", 1)
        await again.task(DEADLINE_S)
        assert await claim == Claimed(())


async def test_job_that_a_broker_has_taken_over_while_it_sweeps_stays_with_its_worker(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment, cutter(servers.redis.port) as way:
        direct = deployment.redis_url
        deployment.redis_url = direct.replace(str(servers.redis.port), str(way.port))
        second = await deployment.broker(NO_ORPHANS)
        [name] = await async_wait_until(lambda: brokers_alive(deployment))
        deployment.redis_url = direct
        worker, task = await at_work(await deployment.broker(NO_ORPHANS), "mail")
        worker.tasks = [task._replace(token=1)]
        # The broker sweeps after Redis has the lease but before the reply arrives.
        is_over = moves_amid_a_sweep(way, worker, second)
        await deployment.redis.hset("tq:stackduck:leases", to_text(task.task_id), f"1:9000000000000:{name}")
        await is_over.wait()

        assert await worker.settle(worker.tasks[0]) == Settled(bytes([SETTLED_OK]))
        assert (await deployment.queue(), await deployment.running(), len(worker.tasks)) == ([], [], 1)


async def test_worker_that_moves_while_redis_is_down_keeps_its_job_and_has_it_when_redis_is_back(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        first, second = await deployment.broker(), await deployment.broker()
        worker, task = await at_work(first, "mail")
        await first.stop()
        servers.redis.kill()
        try:
            await async_wait_until(lambda: degraded(second))
            await worker.move(second, 1)
        finally:
            await asyncio.to_thread(servers.redis.start)
        await async_wait_until(lambda: healthy(second))

        await worker.register(1)

        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))
        await until_redis_has(deployment)
        assert len(worker.tasks) == 1


async def test_worker_whose_outcome_was_not_answered_registers_again_while_redis_is_down(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        worker, task = await at_work(broker, "mail")
        assert await worker.settle(task) == Settled(bytes([SETTLED_OK]))
        servers.redis.kill()
        try:
            await async_wait_until(lambda: degraded(broker))

            await worker.move(broker, 1)

            await submit(broker, "mail", 1)
            await async_wait_until(lambda: has(worker, 2))
        finally:
            await asyncio.to_thread(servers.redis.start)
        await async_wait_until(lambda: healthy(broker))
