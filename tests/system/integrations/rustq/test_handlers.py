"""Handlers of unusual kinds, the same on a rustq deployment and on a tq broker."""

import asyncio
import subprocess
import sys

import pytest

from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.integrations.rustq.places import Place, Seen, ended, serving
from tq.errors import BadRequest
from tq.integrations.rustq import Job, JobOptions, JobStatus, Queue


async def test_an_object_whose_call_is_async_is_an_async_handler(place: Place) -> None:
    async with place.queue() as queue:
        worker, seen = queue.create_worker(), Seen()
        with pytest.raises(BadRequest, match="use process_async for an async one"):
            worker.process_sync("work", seen)
        worker.process_async("work", seen)
        running = asyncio.create_task(worker.run())
        await ended(queue, await queue.add("work", 1))
        worker.close()
        await running
        assert seen.data == [1]


async def test_a_plain_handler_that_returns_a_coroutine_fails_its_job(place: Place) -> None:
    async with place.queue() as queue:
        job_id = await queue.add("work", 1, JobOptions(max_retries=0))

        async def at_its_end() -> Job | None:
            status = await queue.get_job_status(job_id)
            return await queue.get_job(job_id) if status in {JobStatus.COMPLETED, JobStatus.FAILED} else None

        async with serving(queue, work=lambda data: asyncio.sleep(0, data)):
            job = await async_wait_until(at_its_end)
        assert job is not None and job.status is JobStatus.FAILED
        assert "process_async" in str(job.last_error)


def test_the_blocking_worker_says_what_process_async_takes() -> None:
    with (
        Queue("mail", "tq://127.0.0.1:1") as queue,
        pytest.raises(BadRequest, match="takes a coroutine function"),
    ):
        queue.create_worker().process_async("work", print)  # type: ignore[arg-type]


EXITING = """
import asyncio, sys
from tq.integrations.rustq import AsyncQueue, JobOptions

async def main():
    async def work(_):
        worker.close()
        sys.exit(3)

    async with AsyncQueue(*sys.argv[1:]) as queue:
        job_id = await queue.add("work", 1, JobOptions(max_retries=0))
        worker = queue.create_worker()
        worker.process_async("work", work)
        await worker.run()
        job = await queue.get_job(job_id)
        print(job.status, worker.get_metrics().set_aside, job.last_error)

asyncio.run(main())
"""


def test_an_async_handler_that_exits_ends_only_its_job(place: Place) -> None:
    command = [sys.executable, "-c", EXITING, place.name, place.redis_url, place.amqp_url]
    run = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert run.returncode == 0, run.stderr
    assert run.stdout.startswith("Failed 1 Handler error: SystemExit: 3")
