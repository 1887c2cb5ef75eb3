"""The leader's handling of schedules: version gate, leadership, capacity and clean-up."""

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tests.support.waiting import async_wait_until
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.schedules.firing import RETIRED_MS
from tq.errors import BadRequest, QueueFull, Unsupported
from tq.ids import new_id
from tq.messages import Cancel, DeclareSchedules, ListSchedules, ScheduleSpec, SetSchedule, TriggerSchedule

SPEC = ScheduleSpec("s", spec("report"), every_ms=1_000, missed="all")


async def advance(engine, ms):
    engine.clock.advance(ms)
    await engine.backend.catch_up()
    return engine.backend.measures().schedules


async def test_cluster_version_1_answers_unsupported():
    async with running_engine(settings=EngineSettings(max_cluster_version=1)) as engine:
        for request in (SetSchedule(SPEC), ListSchedules(), DeclareSchedules(new_id(), 1, ())):
            with pytest.raises(Unsupported, match="cluster version 2"):
                await engine.call(request)


async def test_broker_validates_what_other_clients_send(engine):
    bad = SPEC._replace(every_ms=0, cron="² * * * *")
    for request in (SetSchedule(bad), DeclareSchedules(new_id(), 1, (bad,))):
        with pytest.raises(BadRequest, match="five fields"):
            await engine.call(request)


async def test_only_the_leader_fires_and_it_needs_no_prompting(engine):
    await engine.call(SetSchedule(SPEC))
    engine.backend.on_leadership_change(False)
    assert (await advance(engine, 3_000)).submitted == 0
    engine.backend.on_leadership_change(True)
    await async_wait_until(lambda: engine.backend.measures().schedules.submitted == 3)


async def test_runs_are_postponed_while_the_broker_is_full():
    async with running_engine(settings=EngineSettings(queue_depth_threshold=1)) as engine:
        await engine.call(SetSchedule(SPEC))
        (task_id,) = await engine.submit(spec())
        assert (await advance(engine, 1_000)).submitted == 0
        with pytest.raises(QueueFull):
            await engine.call(TriggerSchedule("s", new_id()))
        await engine.call(Cancel(task_id))
        assert (await advance(engine, 1_000)).submitted == 1  # the second run waits for space too


async def test_retired_schedule_is_deleted_after_a_week(engine):
    await engine.call(DeclareSchedules(new_id(), 1, (SPEC._replace(every_ms=60_000),)))
    await engine.worker()
    await advance(engine, 0)
    await advance(engine, 2_000)
    await async_wait_until(lambda: engine.backend.measures().schedules.counts["retired"])
    assert await advance(engine, RETIRED_MS) == ({"active": 0, "paused": 0, "retired": 0}, 0, 0)
