"""What a Worker counts, the same on a rustq deployment and on a tq broker."""

import asyncio

from tests.system.integrations.rustq.places import Place, ended, serving
from tq.integrations.rustq import BackoffStrategy, JobOptions, JobStatus


async def test_runs_past_their_timeout_count_as_retried_and_set_aside(place: Place) -> None:
    async def hang(_: object) -> None:
        await asyncio.Event().wait()

    async with place.queue() as queue:
        options = JobOptions(timeout=0.1, max_retries=1, backoff=BackoffStrategy.fixed(0.02))
        job_id = await queue.add("hang", 1, options)
        async with serving(queue, hang=hang) as worker:
            await ended(queue, job_id, JobStatus.FAILED)
        metrics = worker.get_metrics()
        assert (metrics.completed, metrics.retried, metrics.set_aside) == (0, 1, 1)
