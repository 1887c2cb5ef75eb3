"""Dispatch rounds always terminate."""

import asyncio

import pytest

from tests.system.broker.stackduck.cutting import cutter
from tests.system.broker.stackduck.serving import Servers, deployed
from tests.system.broker.stackduck.workers import Worker, submit
from tq.broker.stackduck.backend import dispatcher
from tq.broker.stackduck.stores.redis_queue import TAKE
from tq.messages import Deregister

ROUND_S = 15.0
"""Far longer than one takes; who waits so long waits for ever."""
JOBS = 100


async def test_busy_type_does_not_starve_the_others(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "TAKE_MAX", 1)

    async with deployed(servers) as deployment, cutter(servers.redis.port) as way:
        deployment.redis_url = deployment.redis_url.replace(str(servers.redis.port), str(way.port))
        broker = await deployment.broker()
        await submit(broker, "busy", JOBS)
        rare, busy = Worker(broker, "rare"), Worker(broker, "busy")
        done = 0

        async def make_room() -> None:
            """Before each job that is taken: the worker has room for another one after it."""
            nonlocal done
            tasks, done = busy.tasks[done:], len(busy.tasks)
            await asyncio.gather(*map(busy.settle, tasks))
            if done == 1:
                await submit(broker, "rare", 1)

        way.mark, way.before = TAKE.name, make_room
        await rare.register(1)
        await busy.register(2)

        await rare.task(ROUND_S)
        assert len(busy.tasks) < JOBS // 2


async def test_worker_that_leaves_while_jobs_are_on_their_way_to_it_leaves_them_to_the_next(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment, cutter(servers.postgres.port) as way:
        deployment.database_url = deployment.database_url.replace(str(servers.postgres.port), str(way.port))
        broker = await deployment.broker()
        await submit(broker, "mail", 50)
        first, second = Worker(broker, "mail"), Worker(broker, "mail")
        left = asyncio.Event()

        async def leave() -> None:
            way.mark = b""
            await first.ask(Deregister())
            left.set()

        way.mark, way.before = b"SET status = 'running'", leave
        await first.register(2)
        await left.wait()
        await second.register(1)

        await second.task(ROUND_S)
        assert not first.tasks
