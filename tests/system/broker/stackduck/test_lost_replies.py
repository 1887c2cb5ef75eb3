"""A connection lost between a statement and its reply gives an unknown outcome."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.cutting import Cutter, cutter
from tests.system.broker.stackduck.pace import PACE
from tests.system.broker.stackduck.serving import Broker, Deployment, Servers, deployed
from tq.broker.stackduck.backend.intervals import Intervals
from tq.broker.stackduck.stores.batching import PAGE
from tq.errors import BadRequest, BrokerUnavailable, OutcomeUnknown
from tq.messages import GetHealth, Health, Purge, Reply, Retry, Submit, Submitted
from tq.model.ids import from_text, new_id, to_text
from tq.model.task import DEAD_LETTER, PENDING, TaskSpec

MARK = b"cut me off"
NO_ORPHANS = PACE._replace(orphan_ms=3_600_000)
LOOK_S = 15.0
"""Timeout that only a failing test reaches."""


@asynccontextmanager
async def behind_a_cutter(
    servers: Servers, intervals: Intervals = PACE
) -> AsyncIterator[tuple[Deployment, Broker, Cutter]]:
    async with deployed(servers) as deployment, cutter(servers.postgres.port) as way:
        direct = deployment.database_url
        deployment.database_url = direct.replace(f":{servers.postgres.port}/", f":{way.port}/")
        broker = await deployment.broker(intervals)
        deployment.database_url = direct
        yield deployment, broker, way


def task() -> TaskSpec:
    return TaskSpec(new_id(), "mail", b'"' + MARK + b'"', "stackduck")


@pytest.mark.parametrize("reaches", [True, False], ids=["done", "not-done"])
async def test_interrupted_insert_is_unknown_and_a_resubmit_gives_one_job(
    servers: Servers, reaches: bool
) -> None:
    async with behind_a_cutter(servers) as (deployment, broker, way):
        spec = task()

        async def is_there() -> bool:
            return bool(await deployment.sql("SELECT 1 FROM jobs WHERE id = $1", to_text(spec.task_id)))

        way.mark, way.reaches = MARK, reaches
        way.done = (lambda: async_wait_until(is_there)) if reaches else None
        with pytest.raises(OutcomeUnknown, match="may have happened"):
            await broker.ask(Submit((spec,)))
        assert (way.cuts, await is_there()) == (1, reaches)

        way.mark = b""
        replies: list[Reply] = []

        async def accepted() -> bool:
            with suppress(BrokerUnavailable):
                replies.append(await broker.ask(Submit((spec,))))
            return bool(replies)

        await async_wait_until(accepted)
        assert isinstance(replies[0], Submitted)
        assert (len(replies[0].existing), replies[0].states) == (int(reaches), bytes([PENDING]))
        assert len(await deployment.sql("SELECT 1 FROM jobs")) == 1
        job = await broker.dequeued()
        assert job.id == to_text(spec.task_id)
        assert await broker.complete(job.id)
        assert (await broker.dequeue(), await deployment.queue(), await deployment.running()) == (
            None,
            [],
            [],
        )


async def test_job_with_an_interrupted_insert_runs_without_a_resubmit(servers: Servers) -> None:
    async with behind_a_cutter(servers) as (deployment, broker, way):
        spec = task()

        async def is_there() -> bool:
            return bool(await deployment.sql("SELECT 1 FROM jobs"))

        way.mark, way.done = MARK, lambda: async_wait_until(is_there)
        with pytest.raises(OutcomeUnknown):
            await broker.ask(Submit((spec,)))
        way.mark = b""

        assert (await broker.dequeued()).id == to_text(spec.task_id)


async def test_a_retry_and_a_purge_that_are_interrupted_are_unknown(servers: Servers) -> None:
    async with behind_a_cutter(servers) as (deployment, broker, way):
        job_id = await broker.enqueue(max_retries=0)
        await broker.dequeued()
        assert await broker.fail(job_id)
        task_id = from_text(job_id)

        async def is_back() -> bool:
            health = await broker.ask(GetHealth())
            return isinstance(health, Health) and health.status == "healthy"

        way.reaches = False
        # Bytes that occur only in the writing statement.
        for request, mark in (
            (Retry(task_id), b"Queued"),
            (Purge(state=DEAD_LETTER), b"DELETE FROM jobs"),
        ):
            await async_wait_until(is_back)
            way.mark = mark
            with pytest.raises(OutcomeUnknown):
                await broker.ask(request)
            way.mark = b""
        assert way.cuts == 2
        assert await deployment.status(job_id) == "failed"


async def test_committed_insert_is_accepted_despite_a_later_disconnect(servers: Servers) -> None:
    async with behind_a_cutter(servers) as (deployment, broker, way):
        await deployment.sql("ALTER TABLE jobs ADD CONSTRAINT refused CHECK (job_type <> 'refused')")
        asked: list[asyncio.Task[Reply]] = []

        async def ask_for_three() -> None:
            """Their shared statement is rejected, so each runs alone and the last is interrupted."""
            specs = (plain, plain._replace(task_id=new_id(), task_type="refused"), task())
            asked.extend(asyncio.create_task(broker.ask(Submit((spec,)))) for spec in specs)
            await asyncio.wait(asked, timeout=0.1)
            way.before = pass_on

        async def pass_on() -> None:
            """What they share."""
            way.before = None

        plain = task()._replace(payload=b"1")
        way.mark, way.before, way.reaches = MARK, ask_for_three, False
        await broker.ask(Submit((task(),)))
        first, refused, last = await asyncio.gather(*asked, return_exceptions=True)
        assert isinstance(first, Submitted)
        assert isinstance(refused, BadRequest)
        assert isinstance(last, OutcomeUnknown)


async def test_job_in_doubt_survives_a_concurrent_resubmit_of_another(servers: Servers) -> None:
    async with behind_a_cutter(servers, NO_ORPHANS) as (deployment, broker, way):
        specs = tuple(task() for _ in range(PAGE + 1))  # the last is looked for after the others

        async def are_there() -> bool:
            return bool(await deployment.sql("SELECT 1 FROM jobs"))

        async def come_again() -> None:
            """The first, which is new once more."""
            way.mark = b""
            await deployment.sql("DELETE FROM jobs WHERE id = $1", to_text(specs[0].task_id))
            assert isinstance(await broker.ask(Submit(specs[:1])), Submitted)

        way.mark, way.done = MARK, lambda: async_wait_until(are_there)
        with pytest.raises(OutcomeUnknown):
            await broker.ask(Submit(specs))
        way.mark, way.before = b"pg_column_size", come_again

        async def all_are_queued() -> bool:
            return len(await deployment.queue()) == len(specs)

        await async_wait_until(all_are_queued, LOOK_S)
