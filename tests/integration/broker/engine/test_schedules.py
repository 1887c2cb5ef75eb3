"""The leader's handling of schedules: version gate, leadership, capacity and clean-up."""

import pytest

from tests.integration.broker.engine.harness import running_engine, spec, start_request
from tests.integration.broker.engine.schedules import SPEC, advance, open_session
from tests.support.waiting import async_wait_until
from tests.unit.broker.machine.schedules import workflow_spec
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.schedules.firing import RETIRED_MS
from tq.errors import BadRequest, LeaseLost, QueueFull
from tq.messages import (
    Cancel,
    DeclareSchedules,
    Deregister,
    ListSchedules,
    Register,
    SetSchedule,
    TriggerSchedule,
)
from tq.model.ids import new_id


async def listed(engine):
    return {
        each.name: (each.every_ms, each.declared) for each in (await engine.call(ListSchedules())).schedules
    }


async def test_broker_validates_what_other_clients_send(engine):
    bad = SPEC._replace(every_ms=0, cron="² * * * *")
    for request in (SetSchedule(bad), DeclareSchedules(await open_session(engine), 1, (bad,))):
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
    await engine.call(DeclareSchedules(await open_session(engine), 1, (SPEC._replace(every_ms=60_000),)))
    await engine.call(Deregister())
    await open_session(engine)
    await advance(engine, 0)
    await advance(engine, 2_000)
    await async_wait_until(lambda: engine.backend.measures().schedules.counts["retired"])
    assert await advance(engine, RETIRED_MS) == ({"active": 0, "paused": 0, "retired": 0}, 0, 0)


async def test_a_new_leader_retires_nothing_while_it_waits_for_the_workers(engine):
    await engine.call(DeclareSchedules(await open_session(engine), 1, (SPEC,)))
    engine.backend.on_leadership_change(False)
    engine.backend.on_leadership_change(True)
    for _ in range(12):
        await advance(engine, 1_000)
    assert await listed(engine) == {"s": (1_000, True)}
    await async_wait_until(lambda: engine.backend.measures().schedules.submitted == 12)


async def test_declaration_needs_an_open_session(engine):
    closed = await open_session(engine)
    await engine.call(Deregister())
    for session_id in (new_id(), closed):
        with pytest.raises(LeaseLost, match="session"):
            await engine.call(DeclareSchedules(session_id, 1, (SPEC,)))
    assert await listed(engine) == {}


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_declaration_leaves_a_run_time_schedule_alone(is_concurrent):
    async with running_engine() as engine:
        specs = (SPEC._replace(every_ms=5_000), SPEC._replace(name="free"))
        request = DeclareSchedules(await open_session(engine), 1, specs, allows_partial=True)
        stored = start_request(engine.backend, engine.peer, SetSchedule(SPEC))
        if not is_concurrent:
            await stored

        ((name, reason),) = (await engine.call(request)).rejected

        assert name == "s" and "created at run time" in reason
        assert await listed(engine) == {"s": (1_000, False), "free": (1_000, True)}
        await engine.call(Deregister())
        await open_session(engine)
        for ms in (0, 2_000, 0):
            await advance(engine, ms)
        assert await listed(engine) == {"s": (1_000, False)}


@pytest.mark.parametrize("bad", [SPEC, SPEC._replace(name="far", every_ms=0, cron="@daily", tz="No/Where")])
async def test_worker_of_0_2_0_gets_an_error_and_none_of_its_schedules_is_stored(engine, bad):
    """It then submits all runs itself, so a stored interval would run twice."""
    await engine.call(SetSchedule(SPEC))
    with pytest.raises(BadRequest, match=f"schedule '{bad.name}'"):
        await engine.call(DeclareSchedules(await open_session(engine), 1, (SPEC._replace(name="free"), bad)))
    assert await listed(engine) == {"s": (1_000, False)}


async def test_schedule_over_the_limit_is_rejected_alone(engine, monkeypatch):
    monkeypatch.setattr("tq.broker.machine.schedules.SCHEDULES_MAX", 1)
    specs = (SPEC, SPEC._replace(name="second"))
    reply = await engine.call(DeclareSchedules(await open_session(engine), 1, specs, allows_partial=True))
    assert [(name, "limit" in reason) for name, reason in reply.rejected] == [("second", True)]


async def test_workflow_runs_only_when_all_its_tasks_fit():
    async with running_engine(settings=EngineSettings(queue_depth_threshold=12)) as engine:
        with pytest.raises(BadRequest, match="13 tasks exceeds the limit of 12"):
            await engine.call(SetSchedule(workflow_spec(width=10)))
        await engine.call(SetSchedule(workflow_spec()))
        assert (await advance(engine, 5_000)).submitted == 2
        with pytest.raises(QueueFull):
            await engine.call(TriggerSchedule("s", new_id()))


@pytest.mark.parametrize(
    ("remaining", "survives"),
    [(("thumbnail", "shared"), True), (("mail", "bill", "renamed"), False), (("report",), False)],
    ids=["another App", "the task was removed", "the decorator was removed"],
)
async def test_a_schedule_outlasts_its_workers_unless_its_app_has_dropped_it(engine, remaining, survives):
    session_id = new_id()
    await engine.call(Register(session_id, "w", ("default",), ("report", "mail", "bill", "shared"), 0))
    await engine.call(DeclareSchedules(session_id, 1, (SPEC._replace(every_ms=4_000),)))
    await engine.call(Deregister())
    await engine.call(Register(new_id(), "next", ("default",), remaining, 0))
    for _ in range(4):
        await advance(engine, 1_000)

    assert bool(await listed(engine)) == survives
    assert engine.backend.measures().demand["default"] == survives
