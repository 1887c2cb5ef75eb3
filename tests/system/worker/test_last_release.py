"""A 0.2.0 worker on today's broker, as during a rolling upgrade."""

import pytest

from lab.processes import Process
from tests.support.release import extract_release
from tests.support.waiting import wait_until
from tq.errors import Unsupported
from tq.task import Cause

JOBS = """
    import select

    @app.task
    def healthy():
        open(current().task_id, "w").close()
        while not os.path.exists("finish"):
            select.select([], [], [], 0.02)

    @app.task(kind="process")
    def poison():
        os._exit(7)
"""


def test_an_old_worker_gives_no_stack_and_runs_a_last_attempt_alone(project, tmp_path_factory):
    project.write(JOBS)
    client, release = project.client, extract_release(tmp_path_factory.mktemp("release"), "0.2.0")
    flags = ("jobs:app", "--broker-addr", project.address, "--queues", project.queue, "--concurrency", "2")
    command = (*release.command("tq.worker.main"), *flags)
    with Process(command, log_path=project.directory / "old.log", directory=project.directory):
        healthy = project.send("healthy")
        wait_until((project.directory / healthy).exists, 60)
        with pytest.raises(Unsupported, match="cannot report stacks"):
            client.get_stack(healthy)

        poison = project.send("poison")
        wait_until(lambda: "alone" in client.get_task(poison).state_reason, 90)
        (project.directory / "finish").touch()

        neighbour, attempts = project.finished(healthy), project.finished(poison).attempts
        assert neighbour.status == "completed"
        assert [each.cause for each in attempts] == [Cause.CRASH] * 3
        assert attempts[2].ended_ms >= neighbour.attempts[0].ended_ms
        assert project.finished(project.send("healthy")).status == "completed"
