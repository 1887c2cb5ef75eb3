"""Requests that arrive while an acknowledged outcome is still a pending write."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.cutting import Cutter, cutter
from tests.system.broker.stackduck.serving import Broker, Deployment, Servers, deployed
from tests.system.broker.stackduck.workers import at_work
from tq.broker.stackduck.backend.recovery.monitor import Monitor
from tq.errors import InvalidStatus
from tq.messages import SETTLED_OK, Cancel, GetHealth, GetTask, Health, Retry, Settled, TaskRef
from tq.model.ids import from_text
from tq.model.task import COMPLETED, DEAD_LETTER, TaskView

PENDING_WRITES, PENDING_RESULTS = "tq:stackduck:owed", "tq:stackduck:owed_results"
UPDATE_STATUS = b"completed"
"""Bytes that occur only in the statement that completes a job."""
WRITES_DOWN = b"NOT IN ('completed', lower"
"""Bytes that occur only in the statement that applies pending writes."""


async def healthy(broker: Broker) -> bool:
    found = await broker.ask(GetHealth())
    return isinstance(found, Health) and found.status == "healthy"


async def has_no_pending_writes(deployment: Deployment) -> bool:
    return not await deployment.redis.exists(PENDING_WRITES, PENDING_RESULTS)


@asynccontextmanager
async def late(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Deployment, Broker]]:
    """Hold back pending writes until the block ends."""
    may_write_down = asyncio.Event()
    remove = Monitor._flush_pending_writes

    async def held_up(watch: Monitor) -> None:
        if may_write_down.is_set():
            await remove(watch)

    monkeypatch.setattr(Monitor, "_flush_pending_writes", held_up)
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        yield deployment, broker
        may_write_down.set()

        await async_wait_until(lambda: has_no_pending_writes(deployment))


async def end_during_outage(deployment: Deployment, broker: Broker, *, fails: bool = False) -> str:
    """Finish a job during a PostgreSQL outage, then restart PostgreSQL."""
    job_id = await broker.enqueue(max_retries=0)
    await broker.dequeued()
    deployment.servers.postgres.kill()
    try:
        assert await (broker.fail(job_id) if fails else broker.complete(job_id))
    finally:
        await asyncio.to_thread(deployment.servers.postgres.start)
    await async_wait_until(lambda: healthy(broker))
    assert await deployment.redis.hlen(PENDING_WRITES) == 1
    assert await deployment.status(job_id) in ("running", "Queued"), "a mark may go with the server"
    return job_id


@pytest.mark.parametrize("force", [False, True], ids=["plain", "forced"])
async def test_job_whose_outcome_is_not_written_yet_is_not_cancelled(
    servers: Servers, monkeypatch: pytest.MonkeyPatch, force: bool
) -> None:
    async with late(servers, monkeypatch) as (deployment, broker):
        job_id = await end_during_outage(deployment, broker)
        with pytest.raises(InvalidStatus, match="ended as completed"):
            await broker.ask(Cancel(from_text(job_id), force=force))
    assert await deployment.status(job_id) == "completed"


async def test_job_whose_outcome_is_not_written_yet_is_shown_as_ended_and_failing_it_changes_nothing(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with late(servers, monkeypatch) as (deployment, broker):
        job_id = await end_during_outage(deployment, broker)
        other = await deployment.broker()
        view = await other.ask(GetTask(from_text(job_id)))
        assert isinstance(view, TaskView) and view.state == COMPLETED
        assert await other.fail(job_id)
        assert (await deployment.queue(), await deployment.status(job_id)) == ([], "completed")
    assert await deployment.status(job_id) == "completed"


async def test_result_of_a_job_that_completes_while_postgres_is_down_is_kept(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        worker, task = await at_work(broker, "sum")
        servers.postgres.kill()
        try:
            assert await worker.settle(task, b"3") == Settled(bytes([SETTLED_OK]))
            assert await deployment.redis.hlen(PENDING_WRITES) == 1
        finally:
            await asyncio.to_thread(servers.postgres.start)
        await async_wait_until(lambda: healthy(broker))

        view = await broker.ask(GetTask(task.task_id, with_result=True))
        assert isinstance(view, TaskView) and (view.state, view.result) == (COMPLETED, b"3")
        await async_wait_until(lambda: has_no_pending_writes(deployment))


async def test_pending_write_does_not_undo_a_manual_retry(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with late(servers, monkeypatch) as (deployment, broker):
        job_id = await end_during_outage(deployment, broker, fails=True)
        view = await broker.ask(GetTask(from_text(job_id)))
        assert isinstance(view, TaskView) and view.state == DEAD_LETTER
        assert isinstance(await broker.ask(Retry(from_text(job_id))), TaskRef)
    assert await deployment.status(job_id) == "Queued"


async def test_dead_letter_that_is_retried_while_its_end_is_being_written_runs(servers: Servers) -> None:
    async with deployed(servers) as deployment, cutter(servers.postgres.port) as way:
        direct = deployment.database_url
        deployment.database_url = direct.replace(f":{servers.postgres.port}/", f":{way.port}/")
        first = await deployment.broker()
        deployment.database_url = direct
        job_id = await first.enqueue(max_retries=0)
        await first.dequeued()
        brought_back = asyncio.Event()

        async def bring_back() -> None:
            """At another broker, which is faster."""
            way.mark = b""
            assert isinstance(await (await deployment.broker()).ask(Retry(from_text(job_id))), TaskRef)
            brought_back.set()

        servers.postgres.kill()
        try:
            assert await first.fail(job_id)
            way.mark, way.before = WRITES_DOWN, bring_back
        finally:
            await asyncio.to_thread(servers.postgres.start)
        await brought_back.wait()
        await async_wait_until(lambda: healthy(first))
        # What ends now is written down after what was on its way.
        another = await first.enqueue(job_type="another")
        await first.dequeued("another")
        assert await first.complete(another)

        assert await deployment.status(job_id) == "Queued"
        assert (await first.dequeued()).id == job_id


async def test_job_whose_outcome_is_not_written_yet_is_not_requeued_to_run_again(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with late(servers, monkeypatch) as (deployment, broker):
        await end_during_outage(deployment, broker)
        lost = await broker.enqueue()
        assert await deployment.redis.delete("Stackduck:queue:mail")

        async def put_back() -> bool:
            return bool(await deployment.queue())

        await async_wait_until(put_back)
        assert [member[7:43] for member, _ in await deployment.queue()] == [lost], "the younger of the two"


async def test_cancel_waits_for_a_settle_in_flight(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue()
        await broker.dequeued()
        holder = await asyncpg.connect(deployment.database_url)
        transaction = holder.transaction()
        await transaction.start()
        try:
            await holder.execute("SELECT 1 FROM jobs WHERE id = $1 FOR UPDATE", job_id)
            ending = asyncio.ensure_future(broker.complete(job_id))
            waiting = (
                "SELECT pid FROM pg_stat_activity"
                " WHERE wait_event_type = 'Lock' AND query LIKE '%UPDATE jobs%'"
            )
            await async_wait_until(lambda: deployment.sql(waiting))
            cancelling = asyncio.ensure_future(broker.ask(Cancel(from_text(job_id), force=True)))
            # The connection was lost, so the outcome is unknown and Redis keeps it.
            await deployment.sql(waiting.replace("SELECT pid", "SELECT pg_terminate_backend(pid)"))
            assert await ending
        finally:
            await transaction.rollback()
            await holder.close()
        with pytest.raises(InvalidStatus, match="ended"):
            await cancelling

        async def written_down() -> bool:
            return await deployment.status(job_id) == "completed"

        await async_wait_until(written_down)


@asynccontextmanager
async def two_ways(servers: Servers) -> AsyncIterator[tuple[Deployment, Broker, Broker, Cutter]]:
    """Two brokers, the first of which reaches PostgreSQL through a proxy."""
    async with deployed(servers) as deployment, cutter(servers.postgres.port) as way:
        direct = deployment.database_url
        deployment.database_url = direct.replace(f":{servers.postgres.port}/", f":{way.port}/")
        first = await deployment.broker()
        deployment.database_url = direct
        yield deployment, first, await deployment.broker(), way


async def test_outcome_of_a_job_that_was_cancelled_elsewhere_does_not_count_without_postgres_either(
    servers: Servers,
) -> None:
    async with two_ways(servers) as (deployment, first, second, way):
        job_id = await first.enqueue()
        await first.dequeued()
        assert isinstance(await second.ask(Cancel(from_text(job_id), force=True)), TaskRef)

        way.mark, way.reaches = UPDATE_STATUS, False
        await first.complete(job_id)
        way.mark = b""
        assert way.cuts >= 1  # a periodic statement may contain the mark too
        assert await deployment.redis.hlen(PENDING_WRITES) == 0
        await async_wait_until(lambda: healthy(first))
        assert await deployment.status(job_id) == "Cancelled"


@pytest.mark.parametrize("status", ["cancelled", "Queued"])
async def test_acknowledged_outcome_overrides_an_unacknowledged_one(
    servers: Servers, monkeypatch: pytest.MonkeyPatch, status: str
) -> None:
    async with late(servers, monkeypatch) as (deployment, broker):
        job_id = await end_during_outage(deployment, broker)
        # Another broker read the job before it finished, wrote afterwards, and died without replying.
        await deployment.sql("UPDATE jobs SET status = $1, retry_count = 1 WHERE id = $2", status, job_id)
    assert await deployment.status(job_id) == "completed"


REFUSES_ONCE = """
CREATE SEQUENCE tries;
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  IF nextval('tries') = 1 THEN
    RAISE 'canceling statement due to lock timeout' USING ERRCODE = 'lock_not_available';
  END IF;
  RETURN NEW;
END $$;
CREATE TRIGGER refuse BEFORE UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION refuse();
"""


async def test_outcome_that_postgres_refuses_for_now_is_written_later(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with late(servers, monkeypatch) as (deployment, broker):
        job_id = await end_during_outage(deployment, broker)
        connection = await asyncpg.connect(deployment.database_url)
        await connection.execute(REFUSES_ONCE)
        await connection.close()
    assert await deployment.status(job_id) == "completed"


async def test_failure_that_is_written_late_is_counted_and_leaves_the_next_run_running(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with late(servers, monkeypatch) as (deployment, broker):
        job_id = await broker.enqueue(max_retries=1, delay=1)
        await broker.dequeued()
        servers.postgres.kill()
        try:
            assert await broker.fail(job_id)
        finally:
            await asyncio.to_thread(servers.postgres.start)
        await async_wait_until(lambda: healthy(broker))
        await broker.dequeued()
        began = (await deployment.row(job_id))["started_at"]
        await broker.ask(GetTask(from_text(job_id)))  # which writes it down
        row = await deployment.row(job_id)
        assert (row["status"], row["started_at"]) == ("running", began)
        assert (row["retry_count"], row["error_message"]) == (1, "boom")
