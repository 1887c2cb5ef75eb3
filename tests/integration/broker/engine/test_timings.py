"""Run times and error rates per task type."""

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tq.broker.metrics.samples import LABELS_MAX
from tq.messages import Deregister, GetSeries, GetTimings, SetCapacity, Settle, SettleItem
from tq.messages.workflows import SLEEP, AwaitStep, StepRef
from tq.model.task import Cause


async def attempt(engine, task_type, ms, *causes):
    """Run one task per cause for `ms`."""
    ids = await engine.submit(*(spec(task_type, max_retries=0) for _ in causes))
    worker = await engine.worker(capacity=len(causes), types=(task_type,))
    tasks = await worker.delivered(len(causes))
    await engine.call(SetCapacity(0), worker)
    engine.clock.advance(ms)
    items = (
        SettleItem(task.task_id, task.token, int(cause)) for task, cause in zip(tasks, causes, strict=True)
    )
    await engine.call(Settle(tuple(items)), worker)
    await engine.call(Deregister(), worker)
    return ids


async def test_types_are_ordered_by_total_time_and_only_real_failures_count():
    async with running_engine() as engine:
        await attempt(engine, "quick", 8, Cause.DONE, Cause.DONE, Cause.DONE, Cause.ERROR, Cause.SNOOZED)
        (parent,) = await attempt(engine, "slow", 700, Cause.FATAL)
        await engine.submit(spec("dependent", dependencies=(parent,)), spec("waiting"))
        found = await engine.call(GetTimings())

    assert [(*one[:6], one.error_rate) for one in found.types] == [
        ("slow", 0, 1, 1, 700, 700, 1.0),
        ("quick", 3, 1, 1, 40, 8, 0.25),
        ("dependent", 0, 0, 1, 0, -1, None),
    ]
    assert found.types[0].p50_ms == found.types[0].p99_ms == 700
    assert found.window_ms == 708


@pytest.mark.parametrize("cause", [Cause.RELEASED, Cause.CANCELLED, Cause.CRASH, Cause.LEASE_LOST])
async def test_an_interrupted_run_adds_only_to_the_total_and_the_metric(cause):
    async with running_engine() as engine:
        await attempt(engine, "echo", 8_000, Cause.DONE)
        await attempt(engine, "echo", 500, cause, cause)
        engine.clock.advance(60_000)
        await attempt(engine, "cut", 300, cause)
        echo, cut = (await engine.call(GetTimings())).types
        latency = (await engine.call(GetSeries())).latency
        metric = engine.backend.measures().runs["echo"]

    assert (echo.total_ms, echo.mean_ms, echo.p50_ms, latency.run_p50_ms) == (9_000, 8_000, 8_000, 8_000)
    assert (cut.total_ms, cut.mean_ms, cut.p50_ms) == (300, -1, -1)
    assert sum(metric.counts) == 3


async def test_runs_that_end_in_a_wait_are_timed_but_are_no_attempts_in_the_metric():
    async with running_engine() as engine:
        await engine.submit(spec())
        worker = await engine.worker()
        for number in range(3):
            (task,) = await worker.delivered(1)
            engine.clock.advance(1_000)
            await engine.call(
                AwaitStep(StepRef(task.task_id, task.token, f"nap-{number}"), SLEEP, timeout_ms=5_000), worker
            )
            await engine.call(
                Settle((SettleItem(task.task_id, task.token, Cause.SNOOZED, delay_ms=0),)), worker
            )
            (waiting,) = (await engine.call(GetTimings())).types
            assert waiting.total_ms == (number + 1) * 1_000
            engine.clock.advance(5_000)
            await engine.backend.catch_up()
        (task,) = await worker.delivered(1)
        engine.clock.advance(40)
        await engine.call(Settle((SettleItem(task.task_id, task.token, Cause.DONE),)), worker)
        (found,) = (await engine.call(GetTimings())).types
        metric = engine.backend.measures().runs["echo"]

    assert (found.completed, found.failed, found.total_ms, found.mean_ms) == (1, 0, 3_040, 760)
    assert found.p99_ms == 1_000
    assert sum(metric.counts) == 1


async def test_percentiles_do_not_contradict_the_total():
    async with running_engine() as engine:
        await attempt(engine, "many", 1_100, *[Cause.DONE] * 20)
        await attempt(engine, "one", 1_100, Cause.DONE)
        many, one = (await engine.call(GetTimings())).types

    assert (one.p50_ms, one.p99_ms) == (1_100, 1_100)
    assert (many.p50_ms, many.p99_ms) == (1_100, 1_100)


async def test_the_window_leaves_out_earlier_attempts():
    async with running_engine() as engine:
        await attempt(engine, "early", 5, Cause.DONE)
        engine.clock.advance(3 * 60_000)
        await attempt(engine, "late", 1, Cause.DONE)
        minute, hour = [await engine.call(GetTimings(minutes)) for minutes in (1, 60)]

    assert [one.task_type for one in minute.types] == ["late"]
    assert 60_000 <= minute.window_ms < 120_000
    assert [one.task_type for one in hour.types] == ["early", "late"]


async def test_types_beyond_the_limit_share_a_row():
    async with running_engine() as engine:
        for number in range(LABELS_MAX + 5):
            await attempt(engine, f"type-{number}", 1, Cause.DONE)
        types = (await engine.call(GetTimings())).types

    assert (len(types), types[0].task_type, types[0].completed) == (LABELS_MAX + 1, "other", 5)
