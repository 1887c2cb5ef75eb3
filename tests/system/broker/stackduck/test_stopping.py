"""Shutdown with requests in flight."""

import asyncio

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.cutting import cutter
from tests.system.broker.stackduck.serving import Broker, Servers, deployed
from tq.broker.service import NullPeer
from tq.errors import BrokerUnavailable, TqError
from tq.messages import GetTask, Reply, Submit, Submitted
from tq.model.ids import new_id
from tq.model.task import TaskSpec

TURNS = 20
"""More loop iterations than a stop needs to reach its wait."""


async def test_task_on_its_way_into_the_table_is_answered_and_queued(servers: Servers) -> None:
    async with deployed(servers) as deployment, cutter(servers.postgres.port) as way:
        deployment.database_url = deployment.database_url.replace(str(servers.postgres.port), str(way.port))
        broker = await deployment.broker()
        answers: list[Reply | TqError] = []
        stopping = asyncio.Event()
        stopped: list[asyncio.Task[None]] = []
        asked = 0

        async def is_refused() -> bool:
            nonlocal asked
            asked += 1
            before = len(answers)
            submit = Submit((TaskSpec(new_id(), "mail", b"{}", "stackduck"),))
            broker.backend.handle(NullPeer(), submit, answers.append)
            return len(answers) > before

        async def stop() -> None:
            way.mark = b""
            stopped.append(asyncio.create_task(broker.backend.stop()))
            stopping.set()
            await async_wait_until(is_refused)  # it takes nothing more, and waits for what it has taken

        way.mark, way.before = b"INSERT INTO jobs", stop
        assert not await is_refused()
        await stopping.wait()
        await stopped[0]

        assert len(answers) == asked
        taken = sum(isinstance(answer, Submitted) for answer in answers)
        assert taken == asked - 1
        assert (len(await deployment.queue()), len(await deployment.sql("SELECT FROM jobs"))) == (
            taken,
            taken,
        )


async def test_broker_stops_though_a_question_is_answered_in_the_same_turn_of_the_loop(
    servers: Servers,
) -> None:
    """With both stores down, the request finishes in its first step, which `gather` mishandles."""

    async def ask_after(turns: int, broker: Broker) -> None:
        for _ in range(turns):
            await asyncio.sleep(0)
        with pytest.raises(BrokerUnavailable):
            await broker.ask(GetTask(new_id()))

    async with deployed(servers) as deployment:
        deployment.database_url, deployment.redis_url = (
            "postgresql://tq@127.0.0.1:1/tq",
            "redis://127.0.0.1:1",
        )
        for turns in range(TURNS):
            broker = await deployment.broker()
            await asyncio.gather(ask_after(turns, broker), broker.backend.stop())
