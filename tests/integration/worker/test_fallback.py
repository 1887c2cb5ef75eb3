"""A worker with a fallback handler takes every task type in its queues."""

import pytest

from tests.integration.worker.harness import worker_of_broker
from tq import App, AsyncClient, current
from tq.errors import BadRequest
from tq.testing.memory_broker import MemoryBroker


def fallback_app():
    app = App()
    app.handler("known")(lambda payload: b"own handler")

    @app.fallback(queues=["mail"])
    def other(payload):
        return f"{current().task_type} in {current().queue}: ".encode() + payload

    return app


async def test_the_fallback_runs_unknown_types_from_its_queues_only():
    with MemoryBroker() as broker:
        async with AsyncClient(broker.address) as client:
            early = await client.submit_task("early", b"1", queue="mail")
            elsewhere = await client.submit_task("early", queue="other")
            async with worker_of_broker(fallback_app(), broker.address):
                task_ids = [early, await client.submit_task("late", b"2"), await client.submit_task("known")]
                results = await client.wait_for_results(task_ids, 30)
                assert results == [b"early in mail: 1", b"late in default: 2", b"own handler"]
                assert (await client.get_task(elsewhere)).status == "pending"
                assert (await client.workers())[0].task_types == ("*",)


def test_an_app_has_one_fallback():
    with pytest.raises(BadRequest, match="already registered"):
        fallback_app().fallback(lambda payload: b"")
