"""Handlers of unusual kinds, the same on a rustq deployment and on a tq broker."""

from __future__ import annotations

import asyncio

import pytest

from tests.rustq.places import Place, Seen, ended, serving, until
from tq.client.rustq import Job, JobOptions, JobStatus, Queue
from tq.errors import BadRequest


def test_an_object_whose_call_is_async_is_an_async_handler(place: Place) -> None:
    async def scene() -> None:
        async with place.queue() as queue:
            worker, seen = queue.create_worker(), Seen()
            with pytest.raises(BadRequest, match="process_async takes this one"):
                worker.process_sync("work", seen)
            worker.process_async("work", seen)
            running = asyncio.create_task(worker.run())
            await ended(queue, await queue.add("work", 1))
            worker.close()
            await running
            assert seen.data == [1]

    asyncio.run(scene())


def test_a_plain_handler_that_returns_a_coroutine_fails_its_job(place: Place) -> None:
    async def scene() -> None:
        async with place.queue() as queue:
            job_id = await queue.add("work", 1, JobOptions(max_retries=0))

            async def at_its_end() -> Job | None:
                status = await queue.get_job_status(job_id)
                return (
                    await queue.get_job(job_id) if status in {JobStatus.COMPLETED, JobStatus.FAILED} else None
                )

            async with serving(queue, work=lambda data: asyncio.sleep(0, data)):
                job = await until(at_its_end)
            assert job is not None and job.status is JobStatus.FAILED
            assert "process_async" in str(job.last_error)

    asyncio.run(scene())


def test_the_blocking_worker_says_what_process_async_takes() -> None:
    with (
        Queue("mail", "tq://127.0.0.1:1") as queue,
        pytest.raises(BadRequest, match="takes a coroutine function"),
    ):
        queue.create_worker().process_async("work", print)  # type: ignore[arg-type]
