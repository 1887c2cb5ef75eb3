"""Large deliveries are sent in chunks, with backpressure and without loss."""

import asyncio

import pytest

from tests.integration.broker.engine.harness import Engine, FakePeer, spec
from tests.support.waiting import DEADLINE_S
from tq.broker.engine.dispatcher import CHUNK_BYTES, RENEW_MS
from tq.messages import (
    Abort,
    Cancel,
    Claim,
    Claimed,
    Deliver,
    Delivery,
    Deregister,
    ResumeQueue,
    Settle,
    SettleItem,
)
from tq.model.ids import new_id
from tq.model.task import lease_ms

LONG = b"p" * CHUNK_BYTES
"""One such payload fills a chunk."""
SESSION = new_id()


def ids(tasks: list[Delivery]) -> list[bytes]:
    return [task.task_id for task in tasks]


class Reader(FakePeer):
    """A peer that is behind while it has unread pushes."""

    @property
    def is_behind(self) -> bool:
        return bool(self.pushes)


async def turns(engine: Engine) -> None:
    """Let pending sends run."""
    for _ in range(5):
        await engine.call(ResumeQueue("default"))


async def leased(engine: Engine, count: int, **fields: object) -> tuple[Reader, list[bytes]]:
    """Return a worker that has not read the first of `count` large tasks, and their ids."""
    task_ids = await engine.submit(*[spec(payload=LONG, **fields) for _ in range(count)])
    worker = Reader()
    await engine.worker(capacity=count, peer=worker, session_id=SESSION, heartbeat_ms=3_600_000)
    await turns(engine)
    assert len(worker.pushes) == 1
    return worker, task_ids


@pytest.mark.parametrize("small", [0, 1, 40], ids=["long", "one-small", "many-small"])
async def test_a_large_lease_comes_in_chunks_and_in_order(engine: Engine, small: int) -> None:
    sizes = [1] * small + [CHUNK_BYTES // 2] * 20
    task_ids = await engine.submit(*[spec(payload=b"p" * size) for size in sizes])
    worker = await engine.worker(capacity=len(sizes))
    found: list[bytes] = []
    while len(found) < len(task_ids):
        push = await worker.next()
        assert isinstance(push, Deliver)
        assert sum(len(task.payload) for task in push.tasks[:-1]) < CHUNK_BYTES
        found += ids(list(push.tasks))
    assert found == task_ids


async def test_others_are_answered_while_a_large_lease_is_sent(engine: Engine) -> None:
    await engine.submit(*[spec(payload=LONG) for _ in range(20)])
    worker = await engine.worker(capacity=20)
    await engine.call(ResumeQueue("default"))
    assert 0 < len(worker.pushes) < 20


async def test_delivery_waits_for_a_slow_worker(engine: Engine) -> None:
    worker = Reader()
    await engine.worker(capacity=3, peer=worker)
    task_ids = [(await engine.submit(spec()))[0] for _ in range(3)]
    await turns(engine)
    assert len(worker.pushes) == 1
    assert ids(await worker.delivered(3)) == task_ids


async def test_a_task_that_is_cancelled_before_it_is_sent_is_not_sent_and_its_slot_is_free(
    engine: Engine,
) -> None:
    worker, task_ids = await leased(engine, 3)
    await engine.call(Cancel(task_ids[1], force=True))
    [other] = await engine.submit(spec())
    await turns(engine)
    assert ids(await worker.delivered(3)) == [task_ids[0], task_ids[2], other]


async def test_unsent_tasks_are_delivered_after_a_reconnect(engine: Engine) -> None:
    worker, task_ids = await leased(engine, 4)
    [first] = await worker.delivered(1)
    engine.backend.disconnected(worker)
    holds = ((first.task_id, first.token),)
    again = await engine.worker(capacity=4, session_id=SESSION, holds=holds)
    tasks = await again.delivered(3)
    assert ids(tasks) == task_ids[1:]
    assert {(task.token, task.attempt) for task in tasks} == {(first.token, 1)}
    await turns(engine)
    assert (worker.pushes, again.pushes) == ([], [])


async def test_unsent_tasks_are_requeued_on_shutdown(engine: Engine) -> None:
    worker, task_ids = await leased(engine, 3)
    await engine.call(Deregister(), worker)
    other = await engine.worker(capacity=3)
    assert ids(await other.delivered(3)) == task_ids
    await worker.next()
    await turns(engine)
    assert not worker.pushes


async def test_time_spent_unsent_does_not_count_as_run_time(engine: Engine) -> None:

    worker, task_ids = await leased(engine, 5, timeout_ms=1_000)
    for task_id in task_ids:
        engine.clock.advance(RENEW_MS)
        await engine.backend.catch_up()
        [task] = await worker.delivered(1)
        assert (task.task_id, task.attempt) == (task_id, 1)
        await engine.call(Settle((SettleItem(task_id, task.token),)), worker)


async def test_leases_are_renewed_while_sending_is_blocked(engine: Engine) -> None:

    worker, task_ids = await leased(engine, 3, timeout_ms=1_000)
    for _ in range(4):
        known = engine.log.last_index
        engine.clock.advance(lease_ms(1_000) // 2)
        async with asyncio.timeout(DEADLINE_S):
            while engine.log.last_index == known:  # noqa: ASYNC110  the log has no signal
                await asyncio.sleep(0)
        await engine.backend.catch_up()
    await worker.next()
    assert isinstance(await worker.next(), Abort), "the first one had its time"
    assert [(task.task_id, task.attempt) for task in await worker.delivered(2)] == [
        (task_id, 1) for task_id in task_ids[1:]
    ]


async def claimed(engine: Engine, worker: FakePeer, limit: int) -> list[bytes]:
    """Return the task ids in a claim's reply."""
    reply = await engine.call(Claim(limit), worker)
    assert isinstance(reply, Claimed)
    return ids(list(reply.tasks))


async def test_a_claim_brings_a_chunk_and_the_rest_is_pushed(engine: Engine) -> None:
    """A single reply with 1,000 payloads of 10 MB would exhaust the broker's memory."""

    task_ids = await engine.submit(*[spec(payload=LONG) for _ in range(3)])
    worker = await engine.worker(capacity=0)
    assert await claimed(engine, worker, 3) == task_ids[:1]
    assert ids(await worker.delivered(2)) == task_ids[1:]


async def test_claim_returns_unsent_leases_first(engine: Engine) -> None:
    task_ids = await engine.submit(*[spec() for _ in range(2)], *[spec(payload=LONG) for _ in range(4)])
    worker = Reader()
    await engine.worker(capacity=0, peer=worker)
    assert await claimed(engine, worker, 5) == task_ids[:3]
    await turns(engine)
    assert [await claimed(engine, worker, 5) for _ in range(2)] == [task_ids[4:5], task_ids[5:]]
    assert ids(await worker.delivered(1)) == task_ids[3:4]
    assert await claimed(engine, worker, 5) == []


async def test_remainder_of_a_claim_is_delivered_after_a_reconnect(engine: Engine) -> None:
    task_ids = await engine.submit(*[spec(payload=LONG) for _ in range(3)])
    worker = await engine.worker(capacity=0, session_id=SESSION)
    reply = await engine.call(Claim(3), worker)
    engine.backend.disconnected(worker)
    assert isinstance(reply, Claimed)
    holds = tuple((task.task_id, task.token) for task in reply.tasks)
    again = await engine.worker(capacity=0, session_id=SESSION, holds=holds)
    found = ids(await again.delivered(3 - len(holds)))
    assert found == task_ids[len(holds) :]


@pytest.mark.parametrize("capacity", [0, 1])
async def test_a_claim_ends_when_its_worker_registers_again(engine: Engine, capacity: int) -> None:
    """Otherwise the next lease would go to the old connection."""

    session_id = new_id()
    before = await engine.worker(capacity=capacity, session_id=session_id)
    claim = engine.begin(Claim(1, wait_ms=30_000), before)
    again = await engine.worker(capacity=capacity, session_id=session_id)
    assert claim.done() and claim.result() == Claimed(())
    [task_id] = await engine.submit(spec())
    found = await again.delivered(1) if capacity else (await engine.call(Claim(1), again)).tasks
    assert [task.task_id for task in found] == [task_id]


async def test_waiting_claim_survives_cleanup_of_the_previous_claim(engine: Engine) -> None:
    worker = await engine.worker(capacity=0)
    before = engine.begin(Claim(), worker)
    claim = engine.begin(Claim(wait_ms=10_000), worker)
    assert await asyncio.wait_for(before, DEADLINE_S) == Claimed(())
    await engine.submit(spec("other"))
    [task_id] = await engine.submit(spec())
    claimed = await asyncio.wait_for(claim, DEADLINE_S)
    assert [task.task_id for task in claimed.tasks] == [task_id]
