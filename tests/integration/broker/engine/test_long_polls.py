"""Long polls get exactly one reply, including on disconnect and shutdown."""

import asyncio
from threading import Event

import pytest

from tests.integration.broker.engine.harness import Engine, FakePeer, spec
from tests.support.waiting import DEADLINE_S
from tq.errors import BrokerUnavailable, TaskNotFound
from tq.messages import (
    Cancel,
    ForgetMany,
    GetTask,
    ListTasks,
    Purge,
    Retry,
    Settle,
    SettleItem,
    TaskEnded,
    Watch,
)
from tq.model.task import CANCELLED, COMPLETED, PENDING, Cause, TaskView

WAIT_MS = 300_000


async def test_every_wait_of_one_peer_is_answered_by_a_stop(engine: Engine) -> None:
    [task_id] = await engine.submit(spec())
    waits = [engine.begin(GetTask(task_id, wait_ms=WAIT_MS)) for _ in range(500)]
    # The servers and the disk thread close as soon as the backend has stopped.
    await engine.stop()
    assert all(wait.done() for wait in waits)
    assert {wait.result().state for wait in waits} == {PENDING}  # type: ignore[union-attr]


async def test_disconnect_fails_the_peers_polls(engine: Engine) -> None:
    [task_id] = await engine.submit(spec())
    gone = FakePeer()
    waits = [engine.begin(GetTask(task_id, wait_ms=WAIT_MS), gone) for _ in range(3)]
    other = engine.begin(GetTask(task_id, wait_ms=WAIT_MS))

    engine.backend.disconnected(gone)

    for wait in waits:
        with pytest.raises(BrokerUnavailable, match="disconnected"):
            await asyncio.wait_for(wait, DEADLINE_S)
    assert not other.done()
    await engine.backend.stop()
    assert (await asyncio.wait_for(other, DEADLINE_S)).state == PENDING  # type: ignore[union-attr]


@pytest.mark.parametrize("together", [True, False])
async def test_poll_continues_if_the_task_is_retried_before_notification(
    engine: Engine, together: bool
) -> None:
    worker = await engine.worker()
    [task_id] = await engine.submit(spec(max_retries=0))
    [delivery] = await worker.delivered(1)
    wait = engine.begin(GetTask(task_id, wait_ms=WAIT_MS))
    may_read = Event()
    engine.disk.run(lambda: may_read.wait(DEADLINE_S))
    engine.log.holds = together
    ended = engine.begin(Settle((SettleItem(task_id, delivery.token, Cause.ERROR),)), worker)
    if not together:
        await ended
    retried = engine.begin(Retry(task_id))
    engine.log.commit_held()
    await asyncio.gather(ended, retried)
    may_read.set()
    [delivery] = await worker.delivered(1)
    await engine.call(ListTasks())  # behind the read of the first end

    assert not wait.done()
    await engine.call(Settle((SettleItem(task_id, delivery.token, Cause.DONE),)), worker)
    await asyncio.wait([wait], timeout=DEADLINE_S)
    assert wait.done() and wait.result().state == COMPLETED  # type: ignore[union-attr]


async def test_poll_ends_if_the_task_is_deleted_before_notification(engine: Engine) -> None:
    [task_id] = await engine.submit(spec())
    wait = engine.begin(GetTask(task_id, wait_ms=WAIT_MS))

    cancelled, forgotten = engine.begin(Cancel(task_id)), engine.begin(ForgetMany((task_id,)))

    await asyncio.gather(cancelled, forgotten)
    await asyncio.wait([wait], timeout=DEADLINE_S)
    assert wait.done() and isinstance(wait.exception(), TaskNotFound)


async def test_poll_that_times_out_during_the_read_gets_one_reply(engine: Engine) -> None:
    worker = await engine.worker()
    [task_id] = await engine.submit(spec())
    [delivery] = await worker.delivered(1)
    wait = engine.begin(GetTask(task_id, wait_ms=WAIT_MS))
    may_read = Event()
    engine.disk.run(may_read.wait)
    await engine.call(Settle((SettleItem(task_id, delivery.token, Cause.DONE, b"r"),)), worker)
    stopping = asyncio.ensure_future(engine.backend.stop())
    await asyncio.sleep(0)
    may_read.set()
    await stopping
    view = await asyncio.wait_for(wait, DEADLINE_S)
    assert isinstance(view, TaskView)
    assert (view.state, view.result) == (COMPLETED, b"r")


async def test_watcher_of_a_purged_task_sees_it_cancelled(engine: Engine) -> None:
    [task_id] = await engine.submit(spec())
    await engine.call(Watch((task_id,)))

    await engine.call(Purge(PENDING, 0))
    await engine.call(ListTasks())  # behind the read of its end

    [push] = engine.peer.pushes
    assert isinstance(push, TaskEnded)
    assert [(view.task_id, view.state) for view in push.tasks] == [(task_id, CANCELLED)]
