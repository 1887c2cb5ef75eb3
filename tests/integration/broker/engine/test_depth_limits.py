"""Depth limits per queue and for scheduled tasks."""

import pytest

from tests.integration.broker.engine.harness import running_engine, spec
from tq.broker.engine.backend import EngineSettings
from tq.errors import BadRequest, OutcomeUnknown, QueueFull
from tq.messages import Cancel, GetHealth, Submit


async def test_full_queue_is_named_and_does_not_block_others() -> None:
    async with running_engine(settings=EngineSettings(max_queue_depth=2)) as engine:
        first = spec(queue="mail")
        await engine.submit(first, spec("other", queue="mail", delay_ms=60_000))
        with pytest.raises(QueueFull, match="queue 'mail' is full"):
            await engine.submit(spec(), spec(queue="mail"))
        await engine.submit(first, spec(), spec())
        (problem,) = (await engine.call(GetHealth())).problems
        assert "'mail'" in problem

        await engine.call(Cancel(first.task_id))
        assert not (await engine.call(GetHealth())).problems
        await engine.submit(spec(queue="mail"))


async def test_submits_in_flight_count_until_they_fail() -> None:
    async with running_engine(settings=EngineSettings(max_queue_depth=1)) as engine:
        engine.log.fails_next = True
        lost, rejected = engine.begin(Submit((spec(),))), engine.begin(Submit((spec(),)))
        assert isinstance(rejected.exception(), QueueFull)
        with pytest.raises(OutcomeUnknown):
            await lost
        with pytest.raises(BadRequest, match="split it"):
            await engine.submit(spec(), spec())
        await engine.submit(spec())


async def test_scheduled_tasks_count_only_towards_their_own_limit() -> None:
    async with running_engine(settings=EngineSettings(max_queue_depth=1, max_scheduled_tasks=2)) as engine:
        await engine.submit(spec(delay_ms=60_000), spec(schedule_at_ms=engine.clock.now_ms() + 60_000))
        with pytest.raises(QueueFull, match="max_scheduled_tasks"):
            await engine.submit(spec(delay_ms=60_000))
        await engine.submit(spec(schedule_at_ms=1))
        assert engine.backend.depth == 1


async def test_limit_holds_for_a_queue_of_many_task_types() -> None:
    async with running_engine(settings=EngineSettings(max_queue_depth=50)) as engine:
        task_ids = await engine.submit(*[spec(f"type-{number}") for number in range(49)])
        await engine.submit(spec())
        with pytest.raises(QueueFull, match="50 of 50"):
            await engine.submit(spec())

        await engine.call(Cancel(task_ids[0]))
        await engine.worker()

        await engine.submit(spec(), spec("new"))
        with pytest.raises(QueueFull, match="50 of 50"):
            await engine.submit(spec())
