"""The blocking Queue and Worker: the same, from threads."""

import multiprocessing
import signal
import subprocess
import sys
import threading
import time

import pytest

from tests.support.waiting import DEADLINE_S
from tests.system.integrations.rustq.places import Place
from tq.errors import BadRequest, OutcomeUnknown
from tq.integrations.rustq import BackoffStrategy, Job, JobOptions, JobStatus, Queue, WorkerOptions


def test_jobs_run_in_a_worker_that_blocks_until_a_handler_closes_it(place: Place) -> None:
    with Queue(place.name, place.redis_url, place.amqp_url) as queue:
        ids = queue.add_many("work", range(5))
        worker = queue.create_worker(WorkerOptions(concurrency=2))
        seen: list[object] = []

        def work(data: object) -> None:
            seen.append(data)
            if len(seen) == 5:
                worker.close()

        worker.process_sync("work", work)
        worker.run()

        assert sorted(seen) == list(range(5))  # type: ignore[type-var]
        assert [queue.get_job_status(job_id) for job_id in ids] == [JobStatus.COMPLETED] * 5
        metrics = worker.get_metrics()
        assert (metrics.completed, metrics.active_tasks, worker.get_available_slots()) == (5, 0, 2)


def test_a_worker_runs_in_one_thread_while_others_add_and_ask(place: Place) -> None:
    with Queue(place.name, place.redis_url, place.amqp_url) as queue:
        worker = queue.create_worker()

        async def work(_: object) -> None: ...

        worker.process_async("work", work)
        running = threading.Thread(target=worker.run)
        running.start()
        job_id = queue.add("work", {"a": 1}, JobOptions(backoff=BackoffStrategy.fixed("1s")))
        deadline = time.monotonic() + DEADLINE_S
        while queue.get_job_status(job_id) is not JobStatus.COMPLETED:
            assert time.monotonic() < deadline
        worker.close()
        running.join(DEADLINE_S)

        assert not running.is_alive()
        job = queue.get_job(job_id)
        assert isinstance(job, Job) and job.data == {"a": 1}


def test_a_closed_queue_says_so(place: Place) -> None:
    queue = Queue(place.name, place.redis_url, place.amqp_url)
    queue.close()
    queue.close()
    with pytest.raises(BadRequest, match="closed"):
        queue.add("work", 1)


def test_a_queue_goes_on_in_parent_and_child_after_a_fork(place: Place) -> None:
    context = multiprocessing.get_context("fork")
    with Queue(place.name, place.redis_url, place.amqp_url) as queue:
        parents = queue.add("work", "parent")
        answers: multiprocessing.SimpleQueue[str] = context.SimpleQueue()

        def in_child() -> None:
            answers.put(queue.add("work", "child"))
            queue.close()

        child = context.Process(target=in_child)
        child.start()
        child.join(DEADLINE_S)
        assert child.exitcode == 0
        jobs = [queue.get_job(job_id) for job_id in (parents, answers.get(), queue.add("work", "after"))]

        assert [job.data for job in jobs if job is not None] == ["parent", "child", "after"]


def test_a_worker_made_before_a_fork_works_in_the_children_and_the_parent_goes_on(place: Place) -> None:
    context = multiprocessing.get_context("fork")
    with Queue(place.name, place.redis_url, place.amqp_url, timeout=DEADLINE_S) as queue:
        ids = queue.add_many("work", range(20))
        worker = queue.create_worker(WorkerOptions(concurrency=2))

        def work(_: object) -> None: ...

        worker.process_sync("work", work)
        children = [context.Process(target=worker.run, daemon=True) for _ in range(2)]
        for child in children:
            child.start()
        try:
            deadline = time.monotonic() + DEADLINE_S
            while {queue.get_job_status(job_id) for job_id in ids} != {JobStatus.COMPLETED}:
                assert time.monotonic() < deadline
        finally:
            for child in children:
                child.kill()
                child.join()


@pytest.mark.parametrize("is_draining", [False, True])
def test_closing_a_queue_ends_the_worker_that_still_runs_and_its_job_runs_elsewhere(
    place: Place, is_draining: bool
) -> None:
    started, go = threading.Event(), threading.Event()
    errors: list[str] = []

    def work(_: object) -> None:
        started.set()
        go.wait()

    with Queue(place.name, place.redis_url, place.amqp_url) as queue:
        worker = queue.create_worker()
        worker.process_sync("work", work)
        job_id = queue.add("work", 1)

        def run() -> None:
            try:
                worker.run()
            except OutcomeUnknown as error:
                errors.append(error.text)

        running = threading.Thread(target=run, daemon=True)
        running.start()
        assert started.wait(DEADLINE_S)
        if is_draining:
            worker.close()
    running.join(DEADLINE_S)
    go.set()

    assert not running.is_alive()
    assert errors == ["the queue was closed during this call"]
    with Queue(place.name, place.redis_url, place.amqp_url) as queue:
        assert queue.get_job_status(job_id) is JobStatus.PENDING


def test_a_call_that_would_wait_for_itself_says_what_to_do_instead(place: Place) -> None:
    with Queue(place.name, place.redis_url, place.amqp_url) as queue:
        worker = queue.create_worker()
        said = []

        async def work(_: object) -> None:
            try:
                queue.add("work", 2)
            except BadRequest as error:
                said.append(error.text)
            worker.close()

        worker.process_async("work", work)
        queue.add("work", 1)
        worker.run()

        assert len(said) == 1 and "use AsyncQueue there" in said[0]


PROGRAM = """
import asyncio, sys
from tq.integrations.rustq import Queue

async def hang(_):
    print("started", flush=True)
    await asyncio.Event().wait()

with Queue(*sys.argv[1:]) as queue:
    job_id = queue.add("hang", 1)
    worker = queue.create_worker()
    worker.process_async("hang", hang)
    try:
        worker.run()
    except KeyboardInterrupt:
        print(queue.get_job_status(job_id))
"""


def test_ctrl_c_hands_back_what_runs_and_ends_the_worker(place: Place) -> None:
    command = [sys.executable, "-c", PROGRAM, place.name, place.redis_url, place.amqp_url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "started\n"
        program.send_signal(signal.SIGINT)
        out, _ = program.communicate(timeout=DEADLINE_S)

    assert (out, program.returncode) == ("Pending\n", 0)
