"""A task that is sent alone and awaited needs no store access, and buffered rows stay bounded."""

import pytest

from tests.integration.broker.engine.harness import FakePeer, spec
from tests.support.waiting import async_wait_until
from tq.broker.engine.commit import applier
from tq.broker.tables import Table
from tq.messages import Retry, Settle, SettleItem, Watch
from tq.model.task import Cause


@pytest.fixture(autouse=True)
def _no_flush_by_age(monkeypatch):
    monkeypatch.setattr(applier, "FLUSH_S", 3_600.0)


async def settle_next(engine, worker, cause=Cause.DONE, **fields):
    [delivery] = await worker.delivered(1)
    await engine.call(Settle((SettleItem(delivery.task_id, delivery.token, cause, **fields),)), worker)


async def test_an_awaited_result_is_pushed_without_the_store(engine):
    worker, [task_id] = await engine.worker(), await engine.submit(spec())
    await engine.call(Watch((task_id,)))
    await settle_next(engine, worker, result=b"42")
    assert [view.result for view in (await engine.peer.next()).tasks] == [b"42"]
    assert engine.store.get(Table.ENDED, task_id) is None


@pytest.mark.parametrize("result", [b"", b"42"])
@pytest.mark.parametrize(
    "options", [{}, {"unique_key": "k", "metadata": {"a": "b"}, "result_ttl_ms": 60_000}]
)
@pytest.mark.parametrize("history", ["none", "requeued", "retried by hand"])
async def test_the_pushed_view_equals_the_stored_one(engine, history, options, result):
    worker, [task_id] = await engine.worker(), await engine.submit(spec(**options))
    if history == "requeued":
        await settle_next(engine, worker, Cause.RELEASED, delay_ms=0)
    elif history == "retried by hand":
        await settle_next(engine, worker, Cause.FATAL, error="boom")
        await engine.call(Retry(task_id))
    await engine.call(Watch((task_id,)))
    await settle_next(engine, worker, result=result)

    pushed = (await engine.peer.next()).tasks
    assert pushed == (await engine.call(Watch((task_id,)), FakePeer())).ended


@pytest.mark.parametrize(("tasks", "size"), [(applier.FLUSH_ROWS, 0), (1, applier.FLUSH_BYTES)])
async def test_a_full_buffer_is_written_without_waiting_for_its_age(engine, tasks, size):
    await engine.submit(*(spec(payload=bytes(size)) for _ in range(tasks)))
    await async_wait_until(lambda: len(list(engine.store.scan(Table.LIVE))) == tasks)
