"""Replies to settles, and recovery from failed ones."""

import asyncio

import asyncpg
import pytest

from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.broker.stackduck.conditions import degraded, healthy
from tests.system.broker.stackduck.cutting import cutter
from tests.system.broker.stackduck.pace import EXPIRING
from tests.system.broker.stackduck.serving import Servers, deployed
from tests.system.broker.stackduck.workers import Worker, at_work
from tq.errors import BrokerUnavailable, TqError
from tq.messages import SETTLED_LEASE_LOST, SETTLED_OK, Cancel, Deregister, Settle, Settled, SettleItem
from tq.model.ids import to_text
from tq.model.task import Cause

UNSURE_LATE = EXPIRING._replace(alive_ms=5_000)
"""For half of this time, a broker settles without checking the lease in Redis."""


async def test_job_released_while_both_stores_are_down_runs_afterwards(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker(UNSURE_LATE)
        worker, task = await at_work(broker, "mail")
        servers.redis.kill()
        servers.postgres.kill()
        try:
            item = SettleItem(task.task_id, task.token, Cause.RELEASED)
            handed_back, _ = await asyncio.gather(
                worker.ask(Settle((item,))), worker.ask(Deregister()), return_exceptions=True
            )
            assert isinstance(handed_back, BrokerUnavailable)
        finally:
            await asyncio.to_thread(servers.redis.start)
            await asyncio.to_thread(servers.postgres.start)
        await async_wait_until(lambda: healthy(broker))
        other = Worker(broker, "mail")
        await other.register(1)
        assert (await other.task(DEADLINE_S)).task_id == task.task_id


async def test_job_that_failed_after_losing_its_lease_is_completed_by_the_new_holder(
    servers: Servers,
) -> None:
    async with (
        deployed(servers) as deployment,
        cutter(servers.redis.port) as way,
        cutter(servers.postgres.port) as sql_way,
    ):
        second = await deployment.broker(UNSURE_LATE)
        deployment.database_url = deployment.database_url.replace(
            str(servers.postgres.port), str(sql_way.port)
        )
        deployment.redis_url = deployment.redis_url.replace(str(servers.redis.port), str(way.port))
        first = await deployment.broker(EXPIRING)
        worker, task = await at_work(first, "mail")
        way.mark, way.reaches = b"\r\n", False
        sql_way.mark, sql_way.reaches = b"\0", False
        await async_wait_until(lambda: degraded(first))
        other = Worker(second, "mail")
        await other.register(1)
        again = await other.task(DEADLINE_S)
        assert (again.task_id, again.token != task.token) == (task.task_id, True)
        way.mark = sql_way.mark = b""
        await async_wait_until(lambda: healthy(first))

        await worker.ask(Settle((SettleItem(task.task_id, task.token, Cause.ERROR, b"", "boom"),)))

        assert await other.settle(again) == Settled(bytes([SETTLED_OK]))
        assert await deployment.status(to_text(task.task_id)) == "completed"


@pytest.mark.parametrize("is_written", [True, False])
async def test_duplicate_settle_waits_for_the_first(servers: Servers, is_written: bool) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        worker, task = await at_work(broker, "mail")
        holder = await asyncpg.connect(deployment.database_url)
        transaction = holder.transaction()
        await transaction.start()
        try:
            await holder.execute("SELECT 1 FROM jobs WHERE id = $1 FOR UPDATE", to_text(task.task_id))
            first = asyncio.ensure_future(worker.settle(task, b"3"))
            waiting = (
                "SELECT pid FROM pg_stat_activity"
                " WHERE wait_event_type = 'Lock' AND query LIKE '%UPDATE jobs%'"
            )
            await async_wait_until(lambda: deployment.sql(waiting))
            again = asyncio.ensure_future(worker.settle(task, b"3"))
            if not is_written:
                await deployment.sql(waiting.replace("SELECT pid", "SELECT pg_cancel_backend(pid)"))
                with pytest.raises(TqError):
                    await first
        finally:
            await transaction.rollback()
            await holder.close()

        assert await again == Settled(bytes([SETTLED_OK]))
        assert await deployment.status(to_text(task.task_id)) == "completed"


async def test_settle_of_a_cancelled_job_reports_a_lost_lease(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        worker, task = await at_work(broker, "mail")
        await broker.ask(Cancel(task.task_id, force=True))

        assert await worker.settle(task, b"3") == Settled(bytes([SETTLED_LEASE_LOST]))
