"""What a worker is told of an end, and what becomes of a job whose end was in vain."""

from __future__ import annotations

import asyncio

import asyncpg
import pytest

from tests.system.broker.stackduck.cutting import cutter
from tests.system.broker.stackduck.pace import PACE
from tests.system.broker.stackduck.serving import WAIT_S, Servers, deployed, run, until
from tests.system.broker.stackduck.test_outages import degraded, healthy
from tests.system.broker.stackduck.workers import Worker, at_work
from tq.errors import BrokerUnavailable, TqError
from tq.ids import to_text
from tq.messages import SETTLED_LEASE_LOST, SETTLED_OK, Cancel, Deregister, Settle, Settled, SettleItem
from tq.task import Cause

UNSURE_LATE = PACE._replace(alive_ms=5_000)
"""Within half of this a broker that Redis does not answer asks nobody whose a job is."""


def test_job_that_a_worker_hands_back_as_it_leaves_while_both_stores_are_away_runs_when_they_are_back(
    servers: Servers,
) -> None:
    async def scenario() -> None:
        async with deployed(servers) as here:
            broker = await here.broker(UNSURE_LATE)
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
            await until(lambda: healthy(broker))
            other = Worker(broker, "mail")
            await other.register(1)
            assert (await other.task(WAIT_S)).task_id == task.task_id

    run(scenario())


def test_job_that_failed_where_its_lease_was_lost_is_completed_by_whoever_has_it(servers: Servers) -> None:
    async def scenario() -> None:
        async with deployed(servers) as here, cutter(servers.redis.port) as way:
            second = await here.broker()
            here.redis_url = here.redis_url.replace(str(servers.redis.port), str(way.port))
            first = await here.broker()
            worker, task = await at_work(first, "mail")
            way.mark, way.reaches = b"\r\n", False
            await until(lambda: degraded(first))
            other = Worker(second, "mail")
            await other.register(1)
            again = await other.task(WAIT_S)
            assert (again.task_id, again.token != task.token) == (task.task_id, True)
            way.mark = b""
            await until(lambda: healthy(first))

            await worker.ask(Settle((SettleItem(task.task_id, task.token, Cause.ERROR, b"", "boom"),)))

            assert await other.settle(again) == Settled(bytes([SETTLED_OK]))
            assert await here.status(to_text(task.task_id)) == "completed"

    run(scenario())


@pytest.mark.parametrize("is_written", [True, False])
def test_end_that_is_sent_again_while_it_is_being_written_is_answered_as_it_turns_out(
    servers: Servers, is_written: bool
) -> None:
    async def scenario() -> None:
        async with deployed(servers) as here:
            broker = await here.broker()
            worker, task = await at_work(broker, "mail")
            holder = await asyncpg.connect(here.database_url)
            transaction = holder.transaction()
            await transaction.start()
            try:
                await holder.execute("SELECT 1 FROM jobs WHERE id = $1 FOR UPDATE", to_text(task.task_id))
                first = asyncio.ensure_future(worker.settle(task, b"3"))
                waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%UPDATE jobs%'"
                await until(lambda: here.sql(waiting))
                again = asyncio.ensure_future(worker.settle(task, b"3"))
                if not is_written:
                    await here.sql(waiting.replace("SELECT pid", "SELECT pg_cancel_backend(pid)"))
                    with pytest.raises(TqError):
                        await first
            finally:
                await transaction.rollback()
                await holder.close()

            assert await again == Settled(bytes([SETTLED_OK]))
            assert await here.status(to_text(task.task_id)) == "completed"

    run(scenario())


def test_end_of_a_job_that_was_cancelled_is_not_told_to_count(servers: Servers) -> None:
    async def scenario() -> None:
        async with deployed(servers) as here:
            broker = await here.broker()
            worker, task = await at_work(broker, "mail")
            await broker.ask(Cancel(task.task_id, force=True))

            assert await worker.settle(task, b"3") == Settled(bytes([SETTLED_LEASE_LOST]))

    run(scenario())
