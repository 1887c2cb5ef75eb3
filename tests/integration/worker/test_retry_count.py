"""The worker and the broker agree on which failure is a task's last."""

import asyncio

import pytest

from tests.integration.worker.harness import worker_of_broker
from tests.support.waiting import async_wait_until
from tq import App, RetryLater, TaskFailed, current
from tq.testing.memory_broker import MemoryBroker


@pytest.fixture
def loop_kind():
    return "asyncio"


async def test_a_failure_after_a_new_step_is_not_counted_as_the_last():
    with MemoryBroker() as broker:
        app = App(broker.address)

        @app.task(max_retries=2)
        def crawl():
            for number in range(min(current().attempt, 4)):
                current().step("page", int, number)
            raise RetryLater(after=0)

        async with worker_of_broker(app, broker.address) as worker:
            handle = await asyncio.to_thread(crawl.send)
            with pytest.raises(TaskFailed):
                await asyncio.to_thread(handle.result, 60)
            await async_wait_until(lambda: worker.counts.retried + worker.counts.dead_lettered == 6)

            assert (worker.counts.retried, worker.counts.dead_lettered) == (5, 1)
        app.close()
