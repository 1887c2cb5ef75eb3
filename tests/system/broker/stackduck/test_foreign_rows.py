"""Rows that StackDuck did not write must not block other jobs."""

import asyncio
import json

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.serving import Servers, deployed
from tq.messages import GetStats, GetTask, ListTasks, Stats, TaskPage, TaskView
from tq.model.ids import from_text, new_id, to_text
from tq.model.task import PENDING, SCHEDULED
from tq.protocol.schemas import schema_of

INSERT = "INSERT INTO jobs (id, job_type, payload, status) VALUES ($1, $2, $3, 'Queued')"


@pytest.mark.parametrize("payload", ['{"n":1e400}', "[" * 130 + "]" * 130], ids=["number", "depth"])
async def test_unreadable_payload_is_shown_as_stored_and_blocks_nothing(
    servers: Servers, payload: str
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        foreign, healthy = to_text(new_id()), to_text(new_id())
        await deployment.sql(INSERT, foreign, "odd", payload)
        await deployment.sql(INSERT, healthy, "mail", "{}")
        async with asyncio.timeout(10):
            page = await broker.ask(ListTasks())
            view = await broker.ask(GetTask(from_text(foreign), with_payload=True))
        assert isinstance(page, TaskPage) and page.total == len(page.tasks) == 2
        assert isinstance(view, TaskView) and view.payload is not None
        assert json.loads(view.payload) == json.loads(payload.replace("1e400", "1" + "0" * 400))

        async def put_back() -> bool:
            return bool(await deployment.queue("odd") and await deployment.queue("mail"))

        await async_wait_until(put_back, 20)
        assert (await broker.dequeued("mail")).id == healthy


@pytest.mark.parametrize(
    "changes",
    [
        "scheduled_at = 'infinity'",
        "scheduled_at = '-infinity', retry_count = 2, error_message = 'no'",
        "created_at = '-infinity'",
        "created_at = 'infinity'",
        "created_at = '20000-01-01'",
        "started_at = 'infinity', completed_at = '-infinity'",
        "retry_count = -3, error_message = 'no', scheduled_at = NOW()",
        "max_retries = -1, delay = -5",
        "delay = 2147483647, retry_count = 2147483647, error_message = 'no'",
    ],
)
async def test_row_with_fields_that_no_stackduck_writes_is_shown_counted_and_requeued(
    servers: Servers, changes: str
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        foreign = to_text(new_id())
        await deployment.sql(INSERT, foreign, "odd", "{}")
        await deployment.sql(f"UPDATE jobs SET {changes} WHERE id = $1", foreign)
        async with asyncio.timeout(10):
            page = await broker.ask(ListTasks())
            stats = await broker.ask(GetStats())
        assert isinstance(page, TaskPage) and isinstance(stats, Stats)
        [view] = page.tasks
        assert view.state in (PENDING, SCHEDULED)
        assert stats.pending_count + stats.scheduled_count + stats.retrying_count == 1
        assert schema_of(TaskPage).read(page) == page, "tq's own clients can read it"

        async def put_back() -> bool:
            return bool(await deployment.queue("odd"))

        await async_wait_until(put_back, 20)
