"""One worker runs, stops and survives every kind of task."""

import pytest

from tests.support.waiting import wait_until
from tests.system.windows.wine import Jobs
from tq.model.task import Cause

every_kind = pytest.mark.parametrize("kind", ["async", "thread", "process"])


@pytest.fixture(scope="module")
def jobs(client, address, tmp_path_factory):
    shared = Jobs(client, address, tmp_path_factory.mktemp("tasks"))
    with shared.start_worker("--concurrency", "1") as worker:
        worker.wait_for_event("ready")
        yield shared


@every_kind
def test_tasks_return_their_results(jobs, kind):
    texts = ["\r\n\x1a✓" * count for count in (*range(40), 50_000)]

    task_ids = [jobs.send(f"echo_{kind}", text=text) for text in texts]

    assert list(map(jobs.result, task_ids)) == [["win32", text] for text in texts]


@every_kind
def test_a_timeout_unwinds_the_task(jobs, kind, tmp_path):
    jobs.call(f"echo_{kind}", text="a child is ready")

    task_id = jobs.send(f"wait_{kind}", directory=str(tmp_path), timeout=2)

    assert jobs.first_failure(task_id).cause == Cause.TIMEOUT
    wait_until((tmp_path / "unwound").exists)


@every_kind
def test_a_cancel_kills_the_subprocess_of_the_task(jobs, kind, tmp_path):
    task_id = jobs.send(f"command_{kind}", directory=str(tmp_path))
    (path,) = wait_until(lambda: list(tmp_path.glob("*.pid")))

    jobs.client.cancel_task(task_id, force=True)

    wait_until(lambda: not jobs.call("is_alive", pid=int(path.stem)))
    assert jobs.client.get_task(task_id).status == "cancelled"


def test_a_child_that_cannot_unwind_is_killed(jobs):
    jobs.call("echo_process", text="a child is ready")

    task_id = jobs.send("hold_gil_process", seconds=300, timeout=2)

    assert jobs.first_failure(task_id).cause == Cause.TIMEOUT
    assert jobs.call("echo_process", text="next") == ["win32", "next"]


def test_the_crash_of_a_child_is_reported_with_its_stack(jobs):
    failure = jobs.first_failure(jobs.send("crash_process"))

    assert "in crash" in failure.error
    assert jobs.call("echo_process", text="next") == ["win32", "next"]
