"""Calls that wait for a job's end, as a local read at REST and gRPC does."""

import asyncio

from tests.support.waiting import DEADLINE_S
from tests.system.broker.stackduck.serving import Servers, deployed
from tq.broker.auth.permissions import Permission, principal
from tq.broker.service import Caller, NullPeer
from tq.messages import GetTask, Watch
from tq.model.ids import from_text


async def test_wait_is_over_when_its_peer_is_gone_and_no_other_is(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = from_text(await broker.enqueue())
        gone, stays = (Caller(NullPeer(), principal("tests", (Permission.ADMIN,))) for _ in range(2))
        over, other = asyncio.Event(), asyncio.Event()
        broker.service.handle(stays, GetTask(job_id, 300_000), lambda _: other.set())
        broker.service.handle(gone, GetTask(job_id, 300_000), lambda _: over.set())
        broker.service.disconnected(gone.peer)
        await asyncio.wait_for(over.wait(), DEADLINE_S)
        assert not other.is_set()


async def test_watch_that_is_first_to_see_an_end_tells_those_who_waited(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = from_text(await broker.enqueue())
        waiting = asyncio.ensure_future(broker.ask(GetTask(job_id, 300_000)))
        await broker.ask(GetTask(job_id, 1))
        await deployment.sql("UPDATE jobs SET status = 'completed'")
        await broker.ask(Watch((job_id,)))
        await asyncio.wait_for(waiting, DEADLINE_S)
