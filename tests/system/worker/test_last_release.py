"""Released workers on today's broker, as during a rolling upgrade."""

import pytest
from msgpack import packb

from lab.processes import Process
from tests.support.release import LAST_RELEASE, extract_release
from tests.support.waiting import wait_until
from tq.messages import ReadStream
from tq.model import ids

DURABLE_JOB = """
    @app.task
    def durable():
        current().emit("before")
        number = current().step("number", int, "7")
        current().sleep("pause", 0.01)
        current().emit(number)
"""
ORDER_JOB = """
    @app.task(**({"replay": os.environ["REPLAY"]} if "REPLAY" in os.environ else {}))
    def order():
        if os.path.exists("cancelled"):
            raise LookupError("the order was cancelled")
        current().step("charge", int)
        current().wait_for_signal("go")
"""


def start_released_worker(project, directory, version):
    flags = ("jobs:app", "--broker-addr", project.address, "--queues", project.queue, "--concurrency", "2")
    command = (*extract_release(directory, version).command("tq.worker.main"), *flags)
    return Process(command, log_path=project.directory / "old.log", directory=project.directory)


def test_a_worker_of_the_last_release_runs_a_durable_task(project, tmp_path_factory):
    project.write(DURABLE_JOB)
    with start_released_worker(project, tmp_path_factory.mktemp("release"), LAST_RELEASE):
        task_id = project.send("durable")
        assert project.finished(task_id).status == "completed"
    assert [step.name for step in project.client.list_steps(task_id)] == ["number", "pause"]
    assert project.client.call(ReadStream(ids.from_text(task_id))).values == (packb("before"), packb(7))


@pytest.mark.parametrize(("replay", "status"), [("lenient", "dead_letter"), ("strict", "scheduled")])
def test_upgrading_from_0_4_0_parks_only_a_strict_task_that_raises(project, tmp_path_factory, replay, status):
    project.write(ORDER_JOB)
    with start_released_worker(project, tmp_path_factory.mktemp("release"), "0.4.0"):
        task_id = project.send("order")
        wait_until(lambda: project.client.get_task(task_id).status == "blocked")
    (project.directory / "cancelled").touch()
    project.start(env={"REPLAY": replay})

    project.client.signal(task_id, "go")

    wait_until(lambda: project.client.get_task(task_id).status in ("dead_letter", "scheduled"))
    assert project.client.get_task(task_id).status == status
