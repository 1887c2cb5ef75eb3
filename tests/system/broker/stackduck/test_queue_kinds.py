"""A broker with Redis and one without never serve one database together."""

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.serving import deployed
from tq.broker.lifecycle import CannotStart
from tq.broker.stackduck.stores.queue_kinds import check_queue_kind
from tq.clock import SystemClock

ADD_RIVAL = "INSERT INTO tq_queue_kinds VALUES ('rival', FALSE, now() + $1 * INTERVAL '1h', 'infinity')"


@pytest.mark.parametrize("has_redis", [True, False])
async def test_the_other_kind_is_refused_until_every_broker_has_stopped(servers, has_redis):
    async with deployed(servers) as deployment:
        own, other = (deployment.redis_url, None) if has_redis else (None, deployment.redis_url)

        async def validate(redis_url):
            await check_queue_kind(deployment.database_url, SystemClock(), uses_redis=redis_url is not None)

        await validate(other)  # there is no table yet
        deployment.redis_url = own
        running = [await deployment.broker(), await deployment.broker()]
        await validate(own)

        deployment.redis_url = other
        for attempt in (deployment.broker, lambda: validate(other)):
            with pytest.raises(CannotStart, match="give all brokers the same REDIS_URL") as refused:
                await attempt()
            assert refused.value.exit_code == 2
        assert await running[0].enqueue() and not running[0].defects

        for each in running:
            await each.stop()
        await deployment.broker()


async def test_a_broker_that_was_killed_does_not_count_for_ever(servers):
    async with deployed(servers) as deployment:
        await (await deployment.broker()).stop()
        await deployment.sql("INSERT INTO tq_queue_kinds VALUES ('killed', FALSE, now(), now())")

        assert await (await deployment.broker()).enqueue()


async def test_of_two_that_missed_each_other_in_an_outage_the_later_one_stops(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await deployment.sql(ADD_RIVAL, 1)
        await broker.backend._context.queue_kind.heartbeat()

        await deployment.sql("DELETE FROM tq_queue_kinds WHERE broker = 'rival'")
        await deployment.sql(ADD_RIVAL, -1)
        await async_wait_until(lambda: broker.defects)
        await broker.stop()

        assert {type(each) for each in broker.defects} == {CannotStart}
        broker.defects.clear()
