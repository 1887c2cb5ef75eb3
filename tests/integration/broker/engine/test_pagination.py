"""Pages avoid slow reverse scans over tombstones."""

from collections.abc import Iterator

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tq.broker.engine.queries import pagination
from tq.broker.storage.memory import MemoryStore
from tq.broker.tables import Table
from tq.messages import GroupDeadLetters, ListTasks, Settle, SettleItem
from tq.model.task import COMPLETED, PENDING, Cause


class OneWayStore(MemoryStore):
    """Records reverse scans that ran to the end of their range."""

    def __init__(self) -> None:
        super().__init__()
        self.ends_reached: list[Table] = []
        self.rows_read = 0

    def scan(
        self, table: Table, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for row in super().scan(table, start, stop, reverse=reverse):
            self.rows_read += 1
            yield row
        if reverse:
            self.ends_reached.append(table)


@pytest.mark.parametrize("wanted", [0, PENDING, COMPLETED], ids=["all", "pending", "completed"])
async def test_page_of_a_whole_queue_scans_forwards(wanted: int) -> None:
    store = OneWayStore()

    async with running_engine(store=store) as engine:
        task_ids = await engine.submit(*[spec() for _ in range(6)])
        worker = await engine.worker(capacity=3)
        tasks = await worker.delivered(3)
        await engine.call(Settle(tuple(SettleItem(task.task_id, task.token) for task in tasks[:2])), worker)
        page = await engine.call(ListTasks(wanted, limit=100))
        shown = {0: task_ids, PENDING: task_ids[5:], COMPLETED: task_ids[:2]}[wanted]
        assert [task.task_id for task in page.tasks] == shown[::-1]
        assert store.ends_reached == []


async def test_a_page_of_waiting_tasks_does_not_read_all_that_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Running and pending tasks share an index class."""
    monkeypatch.setattr(pagination, "REVERSED_ROWS_MAX", 10)
    store = OneWayStore()

    async with running_engine(store=store) as engine:
        await engine.submit(*[spec() for _ in range(51)])
        await (await engine.worker(capacity=50)).delivered(50)
        task_ids = await engine.submit(*[spec("other") for _ in range(5)])
        store.rows_read = 0
        page = await engine.call(ListTasks(PENDING, limit=2))
        assert [task.task_id for task in page.tasks] == task_ids[:2:-1]
        assert store.rows_read <= 10
        store.ends_reached.clear()
        page = await engine.call(ListTasks(PENDING, limit=100))
        assert (len(page.tasks), store.ends_reached) == (6, [])


async def test_grouping_a_few_dead_letters_does_not_walk_backwards_over_those_that_were_retried() -> None:
    store = OneWayStore()

    async with running_engine(store=store) as engine:
        await engine.submit(spec())
        worker = await engine.worker()
        [task] = await worker.delivered(1)
        await engine.call(Settle((SettleItem(task.task_id, task.token, Cause.FATAL),)), worker)
        store.ends_reached.clear()
        assert (await engine.call(GroupDeadLetters())).total == 1
        assert store.ends_reached == []
