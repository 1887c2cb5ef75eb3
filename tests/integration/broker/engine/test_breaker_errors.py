"""A breaker's key tells the latest error that counted against it."""

from tests.integration.broker.engine.harness import running_engine, spec
from tq.messages import ListLimits, ReopenLimit, Settle, SettleItem
from tq.model.task import BreakerSpec, Cause, FlowSpec


async def test_a_broken_key_has_its_own_latest_error_until_it_is_reopened():
    async with running_engine() as engine:
        worker = await engine.worker()

        async def fail(key, cause, error):
            await engine.submit(
                spec(max_retries=0, flow=FlowSpec(breaker=BreakerSpec(2, 3_600_000, key, "api")))
            )
            (task,) = await worker.delivered(1)
            await engine.call(Settle((SettleItem(*task[:2], cause, error=error),)), worker)
            return task.task_id

        async def errors():
            keys = (await engine.call(ListLimits())).keys
            return {key.key: (key.last_error, key.last_task_id) for key in keys if key.last_task_id}

        await fail("a", Cause.ERROR, "refused")
        tripped = await fail("a", Cause.TIMEOUT, "timed out\n\nStack")
        counted = await fail("b", Cause.ERROR, "reset")
        await fail("b", Cause.FATAL, "bad input")
        assert await errors() == {"a": ("timed out", tripped), "b": ("reset", counted)}

        await engine.call(ReopenLimit("api", "a"))
        assert await errors() == {"b": ("reset", counted)}
