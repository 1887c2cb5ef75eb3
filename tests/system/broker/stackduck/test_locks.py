"""Rows locked by another transaction."""

import asyncio

import asyncpg

from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.broker.stackduck.conditions import redis_outage
from tests.system.broker.stackduck.serving import Servers, deployed
from tests.system.broker.stackduck.workers import Worker
from tq.broker.stackduck.stores.postgres_connection import LOCK_S
from tq.errors import BrokerUnavailable
from tq.messages import ListTasks
from tq.model.ids import to_text


async def test_outcome_of_a_locked_row_is_kept_and_is_no_outage_and_blocks_no_other(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        for _ in range(4):
            await broker.enqueue()
        ids = [(await broker.dequeued()).id for _ in range(4)]
        holder = await asyncpg.connect(deployment.database_url)
        completed = "SELECT 1 FROM jobs WHERE status = 'completed' HAVING count(*) = $1"
        try:
            await holder.execute("BEGIN")
            await holder.execute("SELECT 1 FROM jobs WHERE id = ANY($1::uuid[]) FOR UPDATE", ids[:2])
            assert all(await asyncio.gather(*map(broker.complete, ids)))
            assert broker.backend.store_measures().outages["postgres"] == 0
            await async_wait_until(lambda: deployment.sql(completed, 2))
            waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
            assert len(await deployment.sql(waiting)) <= 1
        finally:
            await holder.close()
        await async_wait_until(lambda: deployment.sql(completed, 4))


async def test_calls_do_not_wait_for_a_locked_table_one_after_the_other(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        holder = await asyncpg.connect(deployment.database_url)
        try:
            await holder.execute("BEGIN; LOCK jobs")
            async with asyncio.timeout(4 * LOCK_S):
                calls = [broker.ask(ListTasks()) for _ in range(20)]
                answers = await asyncio.gather(*calls, return_exceptions=True)
            assert all(isinstance(each, BrokerUnavailable) for each in answers)
        finally:
            await holder.close()
        await broker.ask(ListTasks())


async def test_locked_row_keeps_no_other_from_being_marked_and_no_ended_job_runs_for_it(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        locked, free, ended = [await broker.enqueue() for _ in range(3)]
        await deployment.sql("UPDATE jobs SET status = 'Cancelled' WHERE id = $1", ended)
        holder, worker = await asyncpg.connect(deployment.database_url), Worker(broker, "mail")
        try:
            await holder.execute(f"BEGIN; SELECT FROM jobs WHERE id = '{locked}' FOR UPDATE")
            await worker.register(3)
            await worker.task(DEADLINE_S)
            assert {to_text(task.task_id) for task in worker.tasks} == {locked, free}
            assert await deployment.status(free) == "running"
        finally:
            await holder.close()


async def test_without_redis_the_job_of_a_locked_row_waits_alone(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        async with redis_outage(servers, broker):
            locked, free = await broker.enqueue(priority=1), await broker.enqueue()
            holder = await asyncpg.connect(deployment.database_url)
            try:
                await holder.execute(f"BEGIN; SELECT FROM jobs WHERE id = '{locked}' FOR UPDATE")
                job = await broker.dequeue()
                assert job is not None and job.id == free
            finally:
                await holder.close()
            assert (await broker.dequeued()).id == locked
