"""A worker whose App reads a `.env` file while it is imported."""

import pytest

from lab.processes import Process, program

JOBS = """
from dotenv import load_dotenv
from tq import App

load_dotenv(".env", override=True)
app = App()
app.task(name="nothing")(lambda: None)
"""


def start(project, *command, **variables):
    lines = {"TQ_BROKER_ADDR": project.address, "TQ_API_KEY": "key", "TQ_TLS": "false", "TQ_KIND": "thread"}
    lines |= {"TQ_CONCURRENCY": 9, "TQ_QUEUES": project.queue, "TQ_LOG_LEVEL": "debug"}
    lines |= {"TQ_PORT": 1, "TQ_CONFIG": "broker.yaml"}
    (project.directory / "broker.yaml").write_text("broker: {port: 1}")
    (project.directory / ".env").write_text("".join(f"{name}={value}\n" for name, value in lines.items()))
    (project.directory / "jobs.py").write_text(JOBS)
    return Process(command, log_path=project.directory / "log", env=variables, directory=project.directory)


@pytest.mark.parametrize(("flags", "code"), [((), 2), (("--processes", "2"), 2), (("--check",), 1)])
def test_the_worker_exits_and_names_the_variables_that_came_too_late(project, flags, code):
    with start(project, program("tq-worker"), "jobs:app", *flags, TQ_KIND="thread") as worker:
        assert worker.wait() == code

    assert "the App set TQ_CONCURRENCY, TQ_QUEUES while" in worker.wait_for_event("cannot_start")["message"]


def test_variables_that_change_nothing_or_that_the_app_reads_are_allowed(project):
    flags = ("--concurrency", "2", "--queues", project.queue, "--kind", "thread")
    with start(project, program("tq-worker"), "jobs:app", *flags) as worker:
        registered = worker.wait_for_event("ready")

    assert (registered["address"], registered["capacity"]) == (project.address, 2)


def test_the_command_that_the_error_names_applies_them(project):
    with start(project, program("dotenv"), "run", program("tq-worker"), "jobs:app") as worker:
        registered = worker.wait_for_event("ready")

    assert (registered["capacity"], registered["queues"]) == (9, [project.queue])
