"""Logs are text on a terminal, in every process, unless a format is set."""

import os
import pty
import select
import subprocess
from contextlib import contextmanager

import pytest

from lab.processes import TCP_ONLY, program
from tests.support.waiting import DEADLINE_S


@contextmanager
def on_terminal(directory, name, *arguments):
    """Run a command on a pseudo-terminal. Yields a function that returns the next line with a text."""
    ours, theirs = pty.openpty()
    command = [program(name), *arguments]
    with (
        open(ours, "rb", buffering=0) as screen,
        subprocess.Popen(command, cwd=directory, stdout=theirs) as child,
    ):

        def line_with(text):
            while select.select([screen], [], [], DEADLINE_S)[0]:
                if text in (line := screen.readline().decode()):
                    return line
            raise TimeoutError(f"no line has {text!r}")

        try:
            yield line_with
        finally:
            child.terminate()
            os.close(theirs)


def test_a_supervised_worker_and_its_process_executor_log_text(project):
    project.write("""
        @app.task(kind="process")
        def shout():
            print("\\x1b[2Jcleared")
    """)
    task_id = project.send("shout")
    flags = ("--broker-addr", project.address, "--queues", project.queue, "--concurrency", "1")
    with on_terminal(project.directory, "tq-worker", "jobs:app", *flags, "--max-tasks", "9") as line_with:
        assert "task: \\x1b[2Jcleared [task_output]" in line_with("cleared")
        assert f"task_id={task_id}" in line_with("INFO     worker: Task completed [task_completed]")


@pytest.mark.parametrize("way", ["flag", "variable", "file"])
def test_a_worker_logs_json_on_request(project, monkeypatch, way):
    (project.directory / "tq.yaml").write_text("monitoring: {log_format: json}")
    if way == "variable":
        monkeypatch.setenv("TQ_LOG_FORMAT", "json")
    flags = {"flag": ("--log-format", "json"), "variable": (), "file": ("--config", "tq.yaml")}[way]
    arguments = ("--check", "--broker-addr", project.address, *flags)
    with on_terminal(project.directory, "tq-worker", *arguments) as line_with:
        assert line_with("checked").startswith('{"timestamp"')


def test_a_broker_logs_text_unless_its_file_sets_a_format(tmp_path):
    flags = ("--host", "127.0.0.1", "--port", "0", *TCP_ONLY, "--data-dir", "data")
    with on_terminal(tmp_path, "tq-broker", *flags) as line_with:
        assert "INFO     broker: " in line_with("ready")
    (tmp_path / "tq.yaml").write_text("monitoring: {log_format: json}")
    with on_terminal(tmp_path, "tq-broker", *flags, "--config", "tq.yaml") as line_with:
        assert line_with("ready").startswith('{"timestamp"')


def test_dev_tells_of_each_step_wait_retry_and_result_in_one_short_line(project, monkeypatch):
    monkeypatch.setenv("TQ_REST_PORT", "0")
    project.connect(project.reserve_address())
    project.write("""
        @app.task
        def order():
            current().step("charge", lambda: 1 / (current().attempt - 1))
            current().sleep("pause", 0.01)
            return "shipped"
    """)
    flags = ("--dev", "--broker-addr", project.address, "--queues", project.queue)
    with on_terminal(project.directory, "tq-worker", "jobs:app", *flags) as line_with:
        line_with("dashboard at")
        project.client.submit_task("jobs.order", b"{}", queue=project.queue)
        texts = ("runs again in", "ran step 'charge'", "waits for sleep 'pause'", "with 'shipped'")
        assert all(len(line_with(text)) < 80 for text in texts)
