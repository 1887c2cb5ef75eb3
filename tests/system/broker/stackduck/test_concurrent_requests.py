"""Many concurrent requests to one broker."""

import asyncio

from tests.system.broker.stackduck.serving import Servers, deployed
from tq.messages import GetTask
from tq.model.ids import from_text


async def test_concurrent_requests_do_not_cause_a_redis_outage(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        task_id = from_text(await broker.enqueue())
        # More than redis-py opens connections.
        views = await asyncio.gather(*(broker.ask(GetTask(task_id)) for _ in range(150)))
        assert len(views) == 150
        assert broker.backend.store_measures().outages["redis"] == 0
