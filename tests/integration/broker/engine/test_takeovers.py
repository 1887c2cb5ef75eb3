"""The leader warns when one application may have changed another's schedule or limit."""

from tests.integration.broker.engine.harness import spec
from tests.integration.broker.engine.schedules import SPEC, advance, open_session
from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tq.messages import DeclareSchedules, Deregister, SetSchedule
from tq.model.task import FlowSpec, RateSpec


async def test_replacing_a_run_time_schedule_is_logged_but_repeating_it_is_not(engine):
    with logged() as log:
        for schedule in (SPEC, SPEC, SPEC._replace(task=spec("noop"), every_ms=0, cron="0 0 29 2 *")):
            await engine.call(SetSchedule(schedule))
    (line,) = log.lines("schedule_replaced")
    assert "from 'report' on queue 'default' every 1 s to 'noop'" in line["message"]


async def test_replacing_and_retiring_a_declared_schedule_are_logged(engine):
    production = SPEC._replace(every_ms=60_000)
    staging = production._replace(task=production.task._replace(queue="staging"))
    with logged() as log:
        for started_ms, schedule in enumerate((production, staging), 1):
            await engine.call(DeclareSchedules(await open_session(engine), started_ms, (schedule,)))
            await engine.call(Deregister())
        (line,) = log.lines("schedule_replaced")
        assert "worker w changed" in line["message"] and "queue 'staging'" in line["message"]

        await open_session(engine)
        await advance(engine, 0)
        await advance(engine, 2_000)
        await async_wait_until(lambda: log.lines("schedule_retired"))


async def test_resizing_a_limit_that_is_in_use_is_logged(engine):
    with logged() as log:
        for task_type, size in (("ours", 1), ("ours", 1), ("theirs", 1_000)):
            flow = FlowSpec(concurrency=size, concurrency_name="vendor")
            await engine.submit(spec(task_type)._replace(flow=flow))
        await async_wait_until(lambda: log.lines("limit_resized"))
    (line,) = log.lines("limit_resized")
    assert "'theirs' changed the limit 'vendor' from 1 at a time to 1000 at a time" in line["message"]


async def test_every_limit_that_a_scheduled_run_resizes_is_logged(engine):
    def task(size):
        rates = [RateSpec(size, name="first"), RateSpec(size, name="second")]
        return spec()._replace(flow=FlowSpec().with_limits([], rates))

    with logged() as log:
        await engine.submit(task(2))
        await engine.call(SetSchedule(SPEC._replace(task=task(20))))
        await advance(engine, 1_000)
        await async_wait_until(lambda: log.lines("limit_resized"))
    assert [line["limit"] for line in log.lines("limit_resized")] == ["first", "second"]


async def test_a_key_that_looks_like_a_template_is_logged(engine):
    with logged() as log:
        await engine.submit(spec("sync", flow=FlowSpec(2, "{tenant}")), spec(flow=FlowSpec(2, "{1, 2}")))
        await async_wait_until(lambda: log.lines("limit_key_literal"))
    assert [line["task_type"] for line in log.lines("limit_key_literal")] == ["sync"]
