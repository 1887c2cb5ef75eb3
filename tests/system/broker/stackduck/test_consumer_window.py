"""ConsumeJobs flow control on Redis and PostgreSQL."""

import asyncio

from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.broker.stackduck.pace import EXPIRING
from tests.system.broker.stackduck.serving import SHORT_GRACE_MS, Servers, deployed
from tq.model.task import CRASH_LIMIT


async def test_restarts_do_not_dead_letter_unread_jobs(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker(grace_ms=SHORT_GRACE_MS)

        async def is_released() -> bool:
            return not await deployment.running()

        for _ in range(100):
            await broker.enqueue()
        for _ in range(CRASH_LIMIT + 1):
            stream = broker.client.consume("mail")
            received = [(await stream.read()).job.id for _ in range(40)]
            assert len(await deployment.running()) == 40
            assert await broker.complete(received[0])
            stream.cancel()
            await async_wait_until(is_released)

        assert not await deployment.sql("SELECT id FROM jobs WHERE status = 'failed'")
        assert len(await deployment.queue()) == 100 - (CRASH_LIMIT + 1)


async def test_jobs_finished_at_another_broker_free_the_window_without_the_reaper(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        without_reaper = EXPIRING._replace(sweep_ms=3_600_000, alive_ms=3_600_000)
        first, second = await deployment.broker(without_reaper), await deployment.broker(without_reaper)
        ids = {await first.enqueue(max_retries=1, delay=3_600) for _ in range(120)}
        stream = first.client.consume("mail")
        async with asyncio.timeout(DEADLINE_S):
            while ids:
                job_id = (await stream.read()).job.id
                ids.remove(job_id)
                assert await (second.complete(job_id) if len(ids) % 5 else second.fail(job_id))
        stream.cancel()
