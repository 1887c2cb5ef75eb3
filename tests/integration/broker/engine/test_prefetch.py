"""The leader's part in prefetching: requests about unconfirmed tasks, isolation and slow connections."""

import asyncio

import pytest

from tests.integration.broker.engine.harness import FakePeer, running_engine, spec
from tests.support.waiting import async_wait_until
from tq.errors import InvalidStatus
from tq.messages import Cancel, GetTask, Prefetch, SetCapacity, Settle, SettleItem, UpdateTask
from tq.model.task import CANCELLED, CRASH_LIMIT, PENDING


async def prefetched(engine, count=1, peer=None):
    """Return a worker with one running task, and the leases of `count` prefetched ones."""
    worker = await engine.worker(peer=peer)
    await engine.call(Prefetch(count), worker)
    await engine.submit(*[spec() for _ in range(count + 1)])
    tasks = await worker.delivered(count + 1)
    assert [task.is_prefetched for task in tasks] == [False] + [True] * count
    return worker, tuple((task.task_id, task.token) for task in tasks[1:])


@pytest.mark.parametrize(("make", "state"), [(Cancel, CANCELLED), (lambda id: UpdateTask(id, 7), PENDING)])
async def test_a_request_for_a_prefetched_task_succeeds_if_the_task_is_returned(engine, make, state):
    worker, leases = await prefetched(engine)

    reply = engine.begin(make(leases[0][0]))
    await engine.call(Prefetch(0, returned=leases), worker)

    assert (await reply).state == state


@pytest.mark.parametrize("is_confirmed", [True, False])
async def test_cancel_needs_force_if_the_task_started_or_the_worker_says_nothing(engine, is_confirmed):
    worker, leases = await prefetched(engine)

    reply = engine.begin(Cancel(leases[0][0]))
    await engine.call(Prefetch(1, started=leases if is_confirmed else ()), worker)

    with pytest.raises(InvalidStatus, match="running"):
        await reply


async def test_the_leader_ends_an_isolation_without_the_workers_help(engine):
    worker, _ = await prefetched(engine, 2)
    engine.backend.disconnected(worker)
    engine.clock.advance(60_000)
    await engine.backend.catch_up()

    other = await engine.worker(capacity=3)

    assert [len((await other.next()).tasks) for _ in range(3)] == [1, 1, 1]


async def test_the_last_attempt_before_the_crash_limit_runs_alone(engine):
    await engine.submit(spec(), spec())
    for _ in range(CRASH_LIMIT - 1):
        worker = await engine.worker(capacity=2)
        await worker.delivered(2)
        engine.backend.disconnected(worker)
        engine.clock.advance(60_000)
        await engine.backend.catch_up()
    worker = await engine.worker(capacity=2)

    (first,) = (await worker.next()).tasks
    await engine.call(Settle((SettleItem(*first[:2]),)), worker)
    (second,) = (await worker.next()).tasks

    assert first.is_isolated and second.is_isolated and second.token > first.token


async def test_the_end_of_an_isolation_leaves_a_waiting_task_prefetched(engine):
    worker, _ = await prefetched(engine)
    engine.backend.disconnected(worker)
    engine.clock.advance(60_000)
    await engine.backend.catch_up()
    other = await engine.worker(capacity=2)
    (first,) = (await other.next()).tasks

    await engine.call(Prefetch(0, waiting=((first.task_id, first.token),)), other)
    await engine.submit(spec())
    await other.next()
    await engine.call(SetCapacity(3), other)
    await other.next()  # the second isolation has ended, and so has the first

    assert "prefetched" in (await engine.call(GetTask(first.task_id))).state_reason


async def test_prefetched_tasks_that_cannot_be_sent_in_time_are_returned():
    class StalledPeer(FakePeer):
        is_behind = True

    async with running_engine() as engine:
        worker = await engine.worker(peer=StalledPeer())
        await engine.call(Prefetch(1), worker)
        _, second = await engine.submit(spec(), spec())
        await asyncio.sleep(0)
        engine.clock.advance(100)

        async def is_pending():
            return (await engine.call(GetTask(second))).state == PENDING

        await async_wait_until(is_pending)
