"""A raw handler can return before its outcome is known."""

from concurrent.futures import Future

import pytest

from tests.integration.worker.harness import worker_of_broker
from tests.support.waiting import async_wait_until
from tq import App, AsyncClient
from tq.testing.memory_broker import MemoryBroker
from tq.worker.deferred import DeferredResult
from tq.worker.results import DONE, FATAL, AttemptResult


@pytest.mark.parametrize("task_type", ["in_thread", "in_loop"])
@pytest.mark.parametrize(("cause", "status"), [(DONE, "completed"), (FATAL, "dead_letter")])
async def test_a_task_is_settled_only_with_its_final_result(task_type, cause, status):
    app, final, started = App(), Future(), []
    app.handler("quick")(lambda payload: b"")

    @app.handler("in_thread")
    def defer(payload):
        started.append(True)
        return DeferredResult.of(final)

    @app.handler("in_loop")
    async def defer_async(payload):
        return defer(payload)

    with MemoryBroker() as broker:
        async with (
            AsyncClient(broker.address) as client,
            worker_of_broker(app, broker.address, concurrency=2),
        ):
            task_id = await client.submit_task(task_type)
            await async_wait_until(lambda: started)
            await client.wait_for_result(await client.submit_task("quick"), 30)
            assert (await client.get_task(task_id)).status == "in_progress"

            final.set_result(AttemptResult(cause))

            assert (await client.wait_for_tasks([task_id], 30))[0].status == status
