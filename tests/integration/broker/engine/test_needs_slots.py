"""Which of the workers that ask for more slots the broker reports."""

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tq.messages import GetStats, Heartbeat, ListWorkers, PauseQueue, SetCapacity, SetLimit
from tq.model.task import FlowSpec

ASKING = Heartbeat(running=1, needs_slots=True)


async def reported(engine):
    flags = [worker.needs_slots for worker in (await engine.call(ListWorkers())).workers]
    assert (await engine.call(GetStats())).workers_needing_slots == sum(flags)
    return flags


async def asking_worker(engine, *specs):
    await engine.submit(*specs)
    worker = await engine.worker()
    await worker.delivered(1)
    await engine.call(ASKING, worker)
    return worker


async def test_only_a_worker_that_asks_is_reported():
    async with running_engine() as engine:
        await asking_worker(engine, spec(), spec(), spec())
        await (await engine.worker()).delivered(1)
        assert sorted(await reported(engine)) == [False, True]


@pytest.mark.parametrize(
    "change",
    [
        Heartbeat(running=1),
        SetCapacity(0),
        SetCapacity(2),
        PauseQueue("default"),
        SetLimit("type", "echo", 1),
    ],
    ids=["no longer asks", "draining", "backlog started", "paused", "capped"],
)
async def test_the_report_ends_when_a_slot_would_not_help(change):
    async with running_engine() as engine:
        worker = await asking_worker(engine, spec(), spec())
        assert await reported(engine) == [True]
        await engine.call(change, worker)
        assert await reported(engine) == [False]


@pytest.mark.parametrize(
    "fields",
    [{"task_type": "other"}, {"queue": "other"}, {"flow": FlowSpec(concurrency=1)}],
    ids=["another type", "another queue", "held by a limit"],
)
async def test_a_task_that_the_worker_could_not_start_is_no_backlog(fields):
    async with running_engine() as engine:
        await asking_worker(engine, spec(flow=fields.get("flow")), spec(**fields))
        assert (await engine.call(GetStats())).pending_count == 1
        assert await reported(engine) == [False]


async def test_a_disconnected_worker_is_not_reported():
    async with running_engine() as engine:
        worker = await asking_worker(engine, spec(), spec())
        engine.backend.disconnected(worker)
        assert await reported(engine) == [False]
