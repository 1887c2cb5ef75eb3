"""Plain handlers cannot be stopped: what one of them holds is not promised to the next job."""

import threading

from tests.support.waiting import async_wait_until
from tests.system.integrations.rustq.places import Deployment, ended, serving
from tq.integrations.rustq import JobOptions, JobStatus, WorkerOptions


async def test_a_job_does_not_spend_its_time_waiting_for_a_thread(deployment: Deployment) -> None:
    async with deployment.queue() as queue:
        ran: list[object] = []
        go = threading.Event()

        def work(data: object) -> None:
            ran.append(data)
            if data != "quick":
                go.wait()

        def options(timeout: str) -> JobOptions:
            return JobOptions(timeout=timeout, max_retries=0)

        async def second_runs() -> bool:
            return "second" in ran

        async with serving(queue, WorkerOptions(concurrency=2), work=work) as worker:
            try:
                await ended(queue, await queue.add("work", "first", options("50ms")), JobStatus.FAILED)
                second = await queue.add("work", "second", options("1s"))
                await async_wait_until(second_runs)
                quick = await queue.add("work", "quick", options("50ms"))
                await ended(queue, second, JobStatus.FAILED)
                assert await queue.get_job_status(quick) is JobStatus.PENDING
                assert worker.get_available_slots() == 0
            finally:
                go.set()
            await ended(queue, quick)
        assert ran == ["first", "second", "quick"]
        assert worker.get_metrics().active_tasks == 0
