"""The leader recalls the leases of a key that has closed."""

from tests.integration.broker.engine.harness import running_engine, spec
from tq.messages import Prefetch, Recall, Settle, SettleItem
from tq.model.task import Cause, FlowSpec


async def test_only_the_leases_of_the_paused_key_are_recalled():
    async with running_engine() as engine:
        pausing = await engine.worker()
        await engine.submit(spec(flow=FlowSpec(9, "a", "api")))
        (first,) = await pausing.delivered(1)
        other = await engine.worker()
        await engine.call(Prefetch(5), other)
        await engine.submit(spec(), spec(flow=FlowSpec(9, "a", "api")), spec(flow=FlowSpec(9, "b", "api")))
        _, covered, _ = await other.delivered(3)

        await engine.call(
            Settle((SettleItem(*first[:2], Cause.SNOOZED, delay_ms=9_000, pause="api"),)), pausing
        )

        assert covered.is_prefetched
        assert await other.next() == Recall((covered[:2],))
        assert engine.backend.measures().flow.closed == {"paused": 1, "broken": 0}
