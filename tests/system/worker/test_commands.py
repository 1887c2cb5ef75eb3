"""Reading the output of a task's commands never changes what they do."""

import os
import signal

import pytest

from tests.support.waiting import wait_until

JOBS = """
    import resource, subprocess

    resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    OUTLIVE = "touch began; until test -e killed; do sleep 0.02; done; seq 100000; touch ended"

    @app.task
    def many():
        commands = [subprocess.Popen(["cat"], stdin=subprocess.PIPE) for _ in range(200)]
        for each in commands:
            each.communicate(b"blocking\\n")
        return sum(each.returncode for each in commands)

    @app.task
    async def many_async():
        starts = [asyncio.create_subprocess_exec("echo", "async") for _ in range(150)]
        return sum([await each.wait() for each in await asyncio.gather(*starts)])

    @app.task(kind="process")
    def reap():
        subprocess.run(["echo", "reaped"], check=True)
        try:
            return os.wait()
        except ChildProcessError:
            return 0

    @app.task
    def outlive():
        subprocess.run(["sh", "-ec", OUTLIVE], check=True)
"""


@pytest.fixture
def worker(project):
    project.write(JOBS)
    return project.start("--concurrency", "1")


def test_commands_get_the_descriptors_and_children_that_they_would_without_tq(project, worker):
    assert [project.result(project.send(name)) for name in ("many", "many_async", "reap")] == [0, 0, 0]

    lines = worker.log_path.read_text().splitlines()
    assert [lines.count(word) for word in ("blocking", "async", "reaped")] == [200, 150, 1]


def test_a_command_finishes_after_its_worker_is_killed(project, worker):
    project.send("outlive")
    wait_until((project.directory / "began").exists)

    os.kill(worker.pid, signal.SIGKILL)
    worker.wait()
    (project.directory / "killed").touch()

    wait_until((project.directory / "ended").exists)
    wait_until(lambda: "100000" in worker.log_path.read_text().splitlines())
