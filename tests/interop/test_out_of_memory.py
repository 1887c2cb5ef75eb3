"""Kills by the kernel's real OOM killer. It needs the right to create a memory control group."""

import os
import uuid
from contextlib import suppress
from pathlib import Path

import pytest

from lab.processes import Process, program
from tests.support.waiting import wait_until
from tests.system.worker.conftest import address, project  # noqa: F401  fixtures
from tq.model.task import Cause

LIMIT_BYTES = 256 * 1024**2
JOBS = f"""
    def exhaust():
        if current().attempt == 1:
            logging.warning("allocating")
            return len([b"x" * 2**20 + bytes([number % 256]) for number in range({2 * LIMIT_BYTES // 2**20})])

    @app.task
    def thread():
        return exhaust()

    @app.task(kind="process")
    def child():
        return exhaust()
"""
LATE_JOBS = """
    @app.task
    def chat():
        time.sleep(0.02)

    @app.task
    def resize():
        time.sleep(0.6)
        image = b"x" * 30 * 2**20
        time.sleep(0.1)
        return len(image)
"""


def joining(group):
    return "sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")


@pytest.fixture
def group():
    """A group inside this process's own, so that the limits of that one still apply."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    controller, limit = ("memory", "memory.limit_in_bytes") if "memory" in paths else ("", "memory.max")
    directory = Path("/sys/fs/cgroup", controller, paths[controller].lstrip("/"), f"tq-{uuid.uuid4().hex}")

    def remove():
        with suppress(OSError):  # its last process is still exiting
            directory.rmdir()
        return not directory.exists()

    try:
        try:
            directory.mkdir()
            (directory / limit).write_text(str(LIMIT_BYTES))
        except OSError as error:
            pytest.skip(f"needs a memory control group: {error}")
        for name in ("memory.swappiness", "memory.swap.max"):
            if os.access(directory / name, os.W_OK):
                (directory / name).write_text("0")
        yield directory
    finally:
        wait_until(remove)


@pytest.mark.parametrize("chats", [0, 1_000], ids=["at the start", "after light tasks have added slots"])
def test_tasks_that_allocate_late_stay_within_the_limit_by_default(group, project, chats):  # noqa: F811
    project.write(LATE_JOBS)
    project.start(prefix=joining(group))
    for _ in range(chats):
        project.send("chat")
    task_ids = [project.send("resize") for _ in range(40)]

    project.client.wait_for_tasks(task_ids, 120)
    assert {attempt.cause for each in task_ids for attempt in project.client.get_task(each).attempts} == {
        Cause.DONE
    }


@pytest.mark.parametrize(
    ("name", "flags"),
    [("child", ()), ("thread", ()), ("thread", ("--max-tasks", "100"))],
    ids=["child", "worker", "supervised worker"],
)
def test_an_attempt_says_that_it_ran_out_of_memory(group, project, name, flags):  # noqa: F811
    project.write(JOBS)
    worker = (program("tq-worker"), "jobs:app", "--broker-addr", project.address, "--queues", project.queue)
    command = (*joining(group), *worker, "--concurrency", "1", *flags)
    with Process(command, log_path=project.directory / "worker.log", directory=project.directory):
        task_id = project.send(name)
        wait_until(lambda: any(each.ended_ms for each in project.client.get_task(task_id).attempts))

    attempt = project.client.get_task(task_id).attempts[0]
    assert attempt.cause == Cause.CRASH and "(SIGKILL): out of memory" in attempt.error
    assert attempt.logs.endswith("allocating")
