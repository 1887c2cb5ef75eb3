"""A read returns the job's result or an error, never a false absence."""

import asyncio

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.conditions import degraded
from tests.system.broker.stackduck.serving import Broker, Servers, deployed
from tests.system.broker.stackduck.workers import at_work
from tq.errors import BrokerUnavailable
from tq.messages import GetTask
from tq.model.task import TaskView


async def result_of(broker: Broker, task_id: bytes) -> bytes | None:
    found = await broker.ask(GetTask(task_id))
    assert isinstance(found, TaskView)
    return found.result


async def test_result_is_kept_of_a_job_whose_row_was_lost(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        worker, task = await at_work(broker, "sum")
        await deployment.sql("DELETE FROM jobs")  # as a replica lacks it that took over
        await worker.settle(task, b"3")
        assert await result_of(broker, task.task_id) == b"3"


@pytest.mark.parametrize("ends_before", [True, False])
async def test_result_of_a_completed_job_is_never_reported_to_be_none_because_postgres_is_down(
    servers: Servers, ends_before: bool
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        worker, task = await at_work(broker, "sum")
        if ends_before:
            await worker.settle(task, b"3")
        servers.postgres.kill()
        try:
            await async_wait_until(lambda: degraded(broker))
            if ends_before:
                with pytest.raises(BrokerUnavailable):
                    await result_of(broker, task.task_id)
            else:
                await worker.settle(task, b"3")
                assert await result_of(broker, task.task_id) == b"3"
        finally:
            await asyncio.to_thread(servers.postgres.start)
