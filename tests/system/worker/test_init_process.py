"""Workers that are the main process of a systemd unit or of a container."""

import os
import re
import shlex
import signal
import sys
from pathlib import Path

import psutil
import pytest
import yaml

from lab.processes import Process, program
from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from tests.support.worker_processes import AS_SUBREAPER, fetch
from tq.model.task import Cause

JOBS = """
    import ctypes, resource, select, subprocess
    assert os.environ["TQ_PROCESS_INDEX"] == "0"
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

    @app.task
    def wait(name, crashes=False):
        open(f"started-{name}", "w").close()
        while not os.path.exists(name):
            select.select([], [], [], 0.02)
        if crashes:
            logging.warning("about to crash")
            ctypes.string_at(0)

    @app.task
    def leave_orphan():
        shell = subprocess.Popen(["sh", "-c", "sleep 600 & echo $!; exit 7"], stdout=subprocess.PIPE)
        orphan = int(shell.stdout.readline())
        return shell.wait(), orphan
"""


def systemd_unit():
    text = (ROOT / "deploy/systemd/tq-worker@.service").read_text()
    env = dict(re.findall(r"^Environment=(\w+)=(.*)", text, re.MULTILINE))
    return shlex.split(re.search(r"^ExecStart=(.*)", text, re.MULTILINE)[1]), env


def kubernetes_pod():
    deployment = yaml.safe_load((ROOT / "deploy/kubernetes/worker.yaml").read_text())
    return deployment["spec"]["template"]["spec"]["containers"][0]["command"], {}


def start(project, command, env=None):
    project.write(JOBS)
    command = [*command, "jobs:app", "--broker-addr", project.address, "--queues", project.queue]
    command += ["--graceful-shutdown-timeout", "600"]
    return Process(command, log_path=project.directory / "log", env=env, directory=project.directory)


def start_waiting(project, name, *arguments):
    task_id = project.send("wait", name, *arguments)
    wait_until((project.directory / f"started-{name}").exists)
    return task_id


@pytest.mark.parametrize(
    ("shipped", "flags", "exit_code"),
    [(systemd_unit, [], 128 + signal.SIGSEGV), (kubernetes_pod, ["--max-tasks", "100"], 75)],
    ids=["systemd", "kubernetes with a supervisor"],
)
def test_a_crash_is_reported_before_the_main_process_exits(project, shipped, flags, exit_code):
    (path, *arguments), env = shipped()
    with start(project, [program(Path(path).name), *arguments, *flags], env) as main:
        neighbour, culprit = start_waiting(project, "never"), start_waiting(project, "crash", True)
        if flags:  # a supervisor exits after a crash only if it is stopping
            main.terminate()
            main.wait_for_event("draining")
        (project.directory / "crash").touch()
        assert main.wait() == exit_code
        main.kill()  # all that is left, as systemd and a container runtime do

    crashed, beside = (project.client.get_task(each).attempts[0] for each in (culprit, neighbour))
    assert (crashed.cause, beside.cause) == (Cause.CRASH, Cause.RELEASED)
    assert "(SIGSEGV)\n\nThis task caused the crash" in crashed.error and "in wait\n" in crashed.error
    assert crashed.logs.endswith("about to crash")


def test_a_worker_that_inherits_orphans_reaps_them_and_still_serves_metrics_and_drains(project):
    metrics = ("--metrics-host", "127.0.0.1", "--metrics-port", "0")
    with start(project, [sys.executable, "-c", AS_SUBREAPER, program("tq-worker"), *metrics]) as main:
        exit_code, pid = project.result(project.send("leave_orphan"))
        orphan = psutil.Process(pid)
        assert (exit_code, orphan.ppid()) == (7, main.pid)
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not orphan.is_running())  # a zombie counts as running
        page = fetch(f"http://127.0.0.1:{main.wait_for_event('metrics')['port']}/metrics")
        assert 'tq_worker_tasks_total{cause="done",task_type="jobs.leave_orphan"} 1.0' in page

        finishing, endless = start_waiting(project, "finish"), start_waiting(project, "never")
        main.send(signal.SIGTERM)  # to the whole group, so the worker gets it twice
        main.wait_for_event("draining")
        (project.directory / "finish").touch()
        assert len(project.finished(finishing).attempts) == 1
        assert project.client.get_task(endless).status == "in_progress"
        main.terminate()
        assert main.wait() == 0
        assert project.client.get_task(endless).status == "pending"
