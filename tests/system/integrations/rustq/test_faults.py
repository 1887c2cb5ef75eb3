"""A short `make faults`: no acknowledged job is lost or completed twice."""

import asyncio
import shutil

from tests.system.integrations.rustq.faults import ADD_SECONDS, run
from tests.system.integrations.rustq.places import Deployment, Seen, ended, serving
from tq.integrations.rustq import WorkerOptions


async def test_redis_dies_and_stops_under_load_and_no_job_is_lost_or_completed_twice(
    deployment: Deployment, campaign_seed: int
) -> None:
    history = await run(deployment, deployment.redis_server, rounds=3, seed=campaign_seed)

    assert history.violations == [], f"seed {campaign_seed}"
    assert history.counts["set_aside"] == 0
    assert len(history.acknowledged) > 10


async def test_rabbitmq_dies_and_stops_under_load_and_no_job_is_lost_or_completed_twice(
    deployment: Deployment, campaign_seed: int
) -> None:
    history = await run(deployment, deployment.rabbit_server, rounds=2, seed=campaign_seed)

    assert history.violations == [], f"seed {campaign_seed}"
    assert history.counts["set_aside"] == 0
    assert len(history.acknowledged) > 10


async def test_a_worker_serves_its_queue_again_when_rabbitmq_is_back_without_its_data(
    deployment: Deployment, impatient: None
) -> None:
    seen, go = Seen(), asyncio.Event()

    async def note(data: object) -> None:
        await seen(data)
        await go.wait()

    async with (
        deployment.queue(timeout=ADD_SECONDS) as queue,
        serving(queue, WorkerOptions(concurrency=1), note=note) as worker,
    ):
        before = await queue.add_many("note", ["runs", "waits", "waits, too"])
        await seen.count(1)
        await asyncio.to_thread(deployment.rabbit_server.kill)
        shutil.rmtree(deployment.rabbit_server.directory / "mnesia")
        await asyncio.to_thread(deployment.rabbit_server.start)
        go.set()
        for job_id in before:
            await ended(queue, job_id)
        await ended(queue, await queue.add("note", "after"))

        assert sorted(map(str, seen.data)) == ["after", "runs", "waits", "waits, too"]
        assert worker.get_metrics().reconnects >= 1
