"""Pagination over rows that share a creation time."""

import pytest

from tests.system.broker.stackduck.serving import Servers, deployed
from tq.messages import Changed, ForgetMany, ListTasks, RetryMany, TaskPage
from tq.protocol.schemas import schema_of

ROWS = """
INSERT INTO jobs (job_type, payload, status, created_at)
SELECT 'mail', '{}', 'failed', made::timestamptz FROM generate_series(1, 3),
  unnest(ARRAY['-infinity', '2025-01-01', '2025-01-01 00:00:00.000001', '2025-01-02', 'infinity']) AS made
"""


@pytest.mark.parametrize("oldest_first", [False, True])
async def test_pages_show_every_row_once_and_in_order(servers: Servers, oldest_first: bool) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await deployment.sql(ROWS)
        ids = [row["id"].bytes for row in await deployment.sql("SELECT id FROM jobs ORDER BY created_at, id")]
        ids, cursor = ids if oldest_first else ids[::-1], 0
        for start in range(0, len(ids), 2):
            page = await broker.ask(ListTasks(limit=2, cursor=cursor, oldest_first=oldest_first))
            assert isinstance(page, TaskPage) and schema_of(TaskPage).read(page) == page
            assert [view.task_id for view in page.tasks] == ids[start : start + 2]
            cursor = page.next_cursor
            assert cursor < 10**18, "REST rejects longer cursors"
        assert not cursor


@pytest.mark.parametrize("verb", [ForgetMany, RetryMany])
async def test_steps_change_every_row(servers: Servers, verb: type[ForgetMany | RetryMany]) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await deployment.sql(ROWS)
        cursor = 0
        for count in (4, 4, 4, 3):
            step = await broker.ask(verb(limit=4, cursor=cursor))
            assert isinstance(step, Changed) and step.done == count
            cursor = step.next_cursor
        assert not cursor
