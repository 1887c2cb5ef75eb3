"""Somebody else's open transaction holds a row."""

from __future__ import annotations

import asyncio

import asyncpg

from tests.stackduck.serving import Servers, deployed, run, until
from tq.broker.adapters.stackduck.line import LOCK_S
from tq.errors import BrokerUnavailable
from tq.verbs import ListTasks


def test_end_of_a_locked_row_is_kept_and_is_no_outage_and_holds_up_no_other(servers: Servers) -> None:
    async def scenario() -> None:
        async with deployed(servers) as here:
            broker = await here.broker()
            for _ in range(4):
                await broker.enqueue()
            ids = [(await broker.dequeued()).id for _ in range(4)]
            holder = await asyncpg.connect(here.database_url)
            completed = "SELECT 1 FROM jobs WHERE status = 'completed' HAVING count(*) = $1"
            try:
                await holder.execute("BEGIN")
                await holder.execute("SELECT 1 FROM jobs WHERE id = ANY($1::uuid[]) FOR UPDATE", ids[:2])
                assert all(await asyncio.gather(*map(broker.complete, ids)))
                assert broker.backend.store_measures().outages["postgres"] == 0
                await until(lambda: here.sql(completed, 2))
                waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
                assert len(await here.sql(waiting)) <= 1
            finally:
                await holder.close()
            await until(lambda: here.sql(completed, 4))

    run(scenario())


def test_calls_do_not_wait_for_a_locked_table_one_after_the_other(servers: Servers) -> None:
    async def scenario() -> None:
        async with deployed(servers) as here:
            broker = await here.broker()
            holder = await asyncpg.connect(here.database_url)
            try:
                await holder.execute("BEGIN; LOCK jobs")
                async with asyncio.timeout(4 * LOCK_S):
                    calls = [broker.ask(ListTasks()) for _ in range(20)]
                    answers = await asyncio.gather(*calls, return_exceptions=True)
                assert all(isinstance(each, BrokerUnavailable) for each in answers)
            finally:
                await holder.close()
            await broker.ask(ListTasks())

    run(scenario())
