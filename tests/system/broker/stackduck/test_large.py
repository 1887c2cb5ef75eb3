"""Many or large jobs are processed in bounded batches, and none is starved."""

import json

import pytest

from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.pace import PACE
from tests.system.broker.stackduck.serving import Servers, deployed
from tq.broker.stackduck.backend.recovery import orphans
from tq.broker.stackduck.model.rates import Rates
from tq.broker.stackduck.stores.availability import StoreStatus
from tq.broker.stackduck.stores.batching import PAGE, batches, first_batch
from tq.broker.stackduck.stores.redis_queue import TAKE_BYTES, RedisQueue, Taken
from tq.clock import SystemClock

LARGE = json.dumps("x" * 300_000)


async def test_large_jobs_are_taken_some_at_a_time_in_order_of_priority(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        ids = {}
        for n in range(12):
            job_type, priority = ("mail", "post")[n % 2], 3 - n // 4
            ids[await broker.enqueue(job_type=job_type, priority=priority, payload=LARGE)] = priority
        small = [await broker.enqueue(job_type="post", priority=priority) for priority in (1, 1, 1, 3)]
        redis = RedisQueue(
            deployment.redis_url, StoreStatus("Redis", SystemClock()), broker="another", alive_ms=60_000
        )
        await redis.probe()
        now_ms = SystemClock().now_ms()
        steps: list[list[Taken]] = []
        has_more = True
        while has_more:
            moved, has_more, taken, _ = await redis.take(
                ("mail", "post"),
                200,
                now_ms=now_ms,
                deadline_ms=now_ms + 60_000,
                now_text="now",
                rates=Rates(),
            )
            assert moved == len(taken)
            steps.append(taken)
        await redis.close()
        largest = max(sum(len(each.queued) for each in step) for step in steps)
        assert largest < TAKE_BYTES + len(LARGE) + 1_000, "that much, and a job"
        found = [json.loads(each.queued) for step in steps for each in step]
        assert [job["priority"] for job in found] == sorted([*ids.values(), 1, 1, 1, 3])
        assert {job["id"] for job in found} == {*ids, *small}


def test_first_batch_is_a_bounded_non_empty_copy() -> None:
    items = [1, 2, PAGE, 1]

    assert [list(some) for some in batches(items, int)] == [[1, 2], [PAGE], [1]]
    assert list(batches([2 * PAGE, 1], int)) == [[2 * PAGE], [1]]
    few = [1]
    batch = first_batch(few, int)
    few.append(2)
    assert batch == [1], "what is added meanwhile is not in it"


async def test_large_jobs_reach_one_consumer_and_end(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        ids = {await broker.enqueue(payload=LARGE) for _ in range(30)}
        stream = broker.client.consume("mail")
        found = set()
        while len(found) < len(ids):
            job = (await stream.read()).job
            assert json.loads(job.payload) == json.loads(LARGE)
            assert await broker.complete(job.id)
            found.add(job.id)
        stream.cancel()
        assert found == ids
        assert broker.backend.store_measures().outages == {"redis": 0, "postgres": 0}


async def test_job_that_no_queue_knows_is_found_behind_many_that_wait(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(orphans, "ROWS_MAX", 4)

    async with deployed(servers) as deployment:
        first = await deployment.broker(PACE._replace(orphans_every_ms=3_600_000))
        waiting = [await first.enqueue() for _ in range(10)]
        lost = await first.enqueue(job_type="post")
        await deployment.redis.delete("Stackduck:queue:post")
        await first.stop()
        deployment.brokers.remove(first)
        await deployment.broker()

        async def is_queued() -> bool:
            return bool(await deployment.queue("post"))

        await async_wait_until(is_queued)
        assert [json.loads(member)["id"] for member, _ in await deployment.queue("post")] == [lost]
        assert sorted(json.loads(member)["id"] for member, _ in await deployment.queue()) == sorted(waiting)
