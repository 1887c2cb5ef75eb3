"""What a purge reads of a long dead-letter list, and what it leaves."""

import asyncio

from tests.system.broker.stackduck.serving import Servers, deployed
from tq.broker.stackduck.stores.batching import PAGE
from tq.messages import ForgetMany, Purge, Purged
from tq.model.task import DEAD_LETTER

LETTERS = "Stackduck:dlq:mail"


async def test_purge_takes_every_letter_of_a_job_and_reads_no_further_than_its_last(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue()
        earlier = f'{{"delay":30,"failed_at":"2025-01-01T00:00:00+00:00","job_id":"{job_id}"}}'
        await deployment.redis.lpush(LETTERS, earlier, *["other"] * (PAGE - 1))
        assert await broker.fail((await broker.dequeued()).id)
        await deployment.redis.lpush(LETTERS, *["other"] * (40 * PAGE))
        await deployment.redis.config_resetstat()
        assert await broker.ask(Purge(DEAD_LETTER)) == Purged(1, False)
        assert await deployment.redis.llen(LETTERS) == 41 * PAGE - 1
        assert (await deployment.redis.info("commandstats"))["cmdstat_lrange"]["calls"] <= 2 * PAGE


async def test_concurrent_deletes_leave_no_dead_letter(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        rows = await deployment.sql(
            "INSERT INTO jobs (job_type, payload, status)"
            f" SELECT 'mail', '1', 'failed' FROM generate_series(1, {2 * PAGE}) RETURNING id"
        )
        await deployment.redis.lpush(LETTERS, *[f'{{"job_id":"{row[0]}"}}' for row in rows])
        ids = tuple(row[0].bytes for row in rows)
        await asyncio.gather(broker.ask(ForgetMany(ids[::2])), broker.ask(ForgetMany(ids[1::2])))
        assert await deployment.redis.llen(LETTERS) == 0
