"""Write buffering: when rows reach the store, and reads before they do."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from tests.integration.broker.engine.harness import Engine, FakePeer, running_engine, spec
from tests.support.waiting import DEADLINE_S
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.memory import MemoryStore
from tq.broker.tables import Table
from tq.messages import Existing, Settle, SettleItem, Submit, Submitted
from tq.model.task import Cause


class CountingStore(MemoryStore):
    """Keeps what it was given, batch by batch."""

    def __init__(self) -> None:
        super().__init__()
        self.batches: list[Sequence[Any]] = []

    def prepare(self, batch: Sequence[Any], erased=()) -> Callable[[], None]:
        self.batches.append(batch)
        return super().prepare(batch, erased)


async def test_consecutive_entries_share_store_batches() -> None:
    store = CountingStore()

    async with running_engine(store=store) as engine:
        specs = [spec() for _ in range(100)]
        for each in specs:
            await engine.submit(each)
        await engine.stop()
        assert len(store.batches) < 50
        rows = [row for batch in store.batches for row in batch]
        assert len([row for row in rows if row[0] is Table.PAYLOAD]) == 100
        # Each atomic batch ends with its only copy of the machine's row.
        assert all(batch[-1][:2] == (Table.META, b"machine") for batch in store.batches)
        assert len([row for row in rows if row[:2] == (Table.META, b"machine")]) == len(store.batches)


async def test_buffer_is_flushed_when_idle(engine: Engine) -> None:
    loop, written = asyncio.get_running_loop(), asyncio.Event()

    class NotifyingStore(MemoryStore):
        def write(self, batch: Sequence[Any]) -> None:
            super().write(batch)
            if any(row[0] is Table.LIVE for row in batch):
                loop.call_soon_threadsafe(written.set)

    engine.store.__class__ = NotifyingStore
    await engine.submit(spec())
    await asyncio.wait_for(written.wait(), DEADLINE_S)
    assert list(engine.store.scan(Table.LIVE))


async def test_task_that_has_ended_is_known_by_its_id_before_its_row_is_in_the_store(engine: Engine) -> None:
    worker = await engine.worker()
    task = spec(payload=b"now")
    await engine.submit(task)
    [delivery] = await worker.delivered(1)
    assert delivery.payload == b"now"
    settled = engine.begin(Settle((SettleItem(task.task_id, delivery.token, Cause.DONE),)), worker)
    again = engine.begin(Submit((task,)))
    await settled
    reply = await again
    assert isinstance(reply, Submitted)
    assert reply.existing == (Existing(0, task.task_id, reply.created_ms),)


async def test_short_lived_task_writes_only_its_final_rows() -> None:
    store = CountingStore()

    async with running_engine(store=store) as engine:
        worker = await engine.worker()
        for _ in range(10):
            await _work_off(engine, worker)
        await engine.stop()
        rows = [row for batch in store.batches for row in batch]
        assert len([row for row in rows if row[0] is Table.ENDED]) == 10
        assert len([row for row in rows if row[0] is Table.LIVE]) < 20
        assert not list(store.scan(Table.LIVE))
        assert len(list(store.scan(Table.INDEX))) == 10


async def test_compaction_deletes_rows_from_before_a_restart() -> None:
    store, log = MemoryStore(), MemoryLog()
    task = spec("early")

    async with running_engine(store=store, log=log) as engine:
        await engine.submit(task)
    async with running_engine(store=store, log=log) as engine:
        worker = await engine.worker(types=("early", "echo"), capacity=2)
        [delivery] = await worker.delivered(1)
        await engine.call(Settle((SettleItem(task.task_id, delivery.token, Cause.DONE),)), worker)
        await _work_off(engine, worker)
        await engine.stop()
        assert not list(store.scan(Table.LIVE))
        assert len(list(store.scan(Table.INDEX))) == 2


async def _work_off(engine: Engine, worker: FakePeer) -> None:
    """Submit a task, and complete it as this worker."""
    [task_id] = await engine.submit(spec())
    [delivery] = await worker.delivered(1)
    await engine.call(Settle((SettleItem(task_id, delivery.token, Cause.DONE),)), worker)
