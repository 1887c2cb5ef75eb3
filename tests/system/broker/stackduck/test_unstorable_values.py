"""Values that PostgreSQL rejects, such as NUL in text."""

import asyncio
import json
from uuid import uuid4

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.serving import Servers, deployed


async def test_failure_whose_text_holds_a_nul_is_a_failure_like_any_other(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue(max_retries=0)
        await broker.dequeued()
        assert await broker.fail(job_id, "no\x00good")
        row = await deployment.row(job_id)
        assert (row["status"], row["error_message"]) == ("failed", "no\ufffdgood")


async def test_outcome_that_postgresql_refuses_is_refused_alone(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        refused, fine = await broker.enqueue(), await broker.enqueue()
        assert {(await broker.dequeued()).id for _ in range(2)} == {refused, fine}
        await deployment.sql(f"ALTER TABLE jobs ADD CHECK (id <> '{refused}' OR status <> 'completed')")
        assert await asyncio.gather(*map(broker.complete, (refused, fine))) == [False, True]
        assert (await deployment.status(refused), await deployment.status(fine)) == ("running", "completed")
        assert await broker.fail(refused), "it is still its worker's"


async def test_job_that_postgresql_does_not_mark_as_running_runs_all_the_same(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        await deployment.sql("ALTER TABLE jobs ADD CHECK (status <> 'running')")
        job_id = await broker.enqueue()
        assert (await broker.dequeued()).id == job_id
        assert await broker.complete(job_id)
        assert await deployment.status(job_id) == "completed"


async def test_job_in_a_queue_that_postgresql_cannot_keep_is_set_aside_and_the_next_one_runs(
    servers: Servers,
) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        for place, payload in enumerate(("bad \x00 bad", "good"), 1):
            job = {
                "id": str(uuid4()),
                "job_type": "mail",
                "payload": {"text": payload},
                "status": "Queued",
            }
            await deployment.redis.zadd("Stackduck:queue:mail", {json.dumps(job): place})
        found = await broker.dequeued()
        assert json.loads(found.payload) == {"text": "good"}

        async def is_set_aside() -> bool:
            return bool(await deployment.redis.llen("tq:stackduck:aside"))

        await async_wait_until(is_set_aside)
        entry = json.loads((await deployment.redis.lrange("tq:stackduck:aside", 0, -1))[0])
        assert "PostgreSQL" in entry["reason"] and "bad" in entry["member"]
        assert [member[:36] for member, _ in await deployment.running()] == [found.id]
