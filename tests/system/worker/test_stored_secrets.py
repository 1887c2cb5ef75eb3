"""The passwords and query values of URLs stay out of what is stored with a task."""

import pytest

JOBS = """
    import subprocess, sys

    DATABASE, API = "postgres://u:" + "SECRET@db/x", "https://host/api?key=" + "SECRET"

    def connect():
        raise ConnectionError(DATABASE)

    @app.task
    def dump():
        try:
            current().step("connect", connect)
        except ConnectionError as error:
            kept = str(error)
        current().sleep("replay", 0.01)
        logging.getLogger("http").warning("GET %s", API)
        for padding in (960, 1_985):  # the line is cut inside the password
            print("." * padding, DATABASE)
            logging.getLogger("db").warning("%s %s", "." * (padding - 20), DATABASE)
        print(f"a replay reads it whole: {kept == DATABASE}")
        command = [sys.executable, "-c", "import sys; sys.exit(sys.argv[1])", DATABASE]
        subprocess.run(command, check=True, capture_output=True)
"""


@pytest.mark.parametrize("kind", ["thread", "process"])
def test_the_error_the_logs_and_a_steps_error_are_masked(project, kind):
    project.write(JOBS)
    project.start("--kind", kind)

    task = project.finished(project.send("dump"))

    logs, step = task.attempts[-1].logs, project.client.list_steps(task.task_id)[0]
    assert "SEC" not in task.error + task.state_reason + logs + step.error
    assert "'postgres://***@db/x']' returned non-zero exit status 1" in task.error
    assert "GET https://host/api?key=***" in logs and "stderr: postgres://***@db/x" in logs
    assert step.error == "ConnectionError: postgres://***@db/x"
    assert "a replay reads it whole: True" in logs
