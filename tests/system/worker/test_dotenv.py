"""A worker whose App reads a `.env` file while it is imported."""

from lab.processes import Process, program
from tests.support.waiting import wait_until

JOBS = """
from dotenv import load_dotenv
from tq import App

load_dotenv(".env", override=True)
app = App()
app.task(name="nothing")(lambda: None)
"""


def start(project, *command, **variables):
    lines = {"TQ_BROKER_ADDR": project.address, "TQ_API_KEY": "key", "TQ_TLS": "false", "TQ_KIND": "thread"}
    lines |= {"TQ_CONCURRENCY": 9, "TQ_QUEUES": project.queue}
    (project.directory / ".env").write_text("".join(f"{name}={value}\n" for name, value in lines.items()))
    (project.directory / "jobs.py").write_text(JOBS)
    return Process(command, log_path=project.directory / "log", env=variables, directory=project.directory)


def ready(worker):
    return [each for each in worker.events() if each.get("event") == "ready"]


def warnings(worker):
    return [each for each in worker.events() if each.get("event") == "suspect_setting"]


def test_the_connection_is_taken_and_the_ignored_variables_are_named_once(project):
    command = (program("tq-worker"), "jobs:app", "--processes", "2")
    with start(project, *command, TQ_KIND="thread", TQ_QUEUES=f"other-{project.queue}") as worker:
        wait_until(lambda: len(ready(worker)) == 2, what=worker.log_tail)

    assert [(each["address"], each["capacity"]) for each in ready(worker)] == [(project.address, 4)] * 2
    (warning,) = warnings(worker)
    assert "ignores TQ_CONCURRENCY, TQ_QUEUES, which" in warning["message"]


def test_the_command_that_the_warning_names_applies_them(project):
    with start(project, program("dotenv"), "run", program("tq-worker"), "jobs:app") as worker:
        registered = worker.wait_for_event("ready")

    assert (registered["capacity"], registered["queues"], warnings(worker)) == (9, [project.queue], [])
