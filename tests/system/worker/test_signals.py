"""What a worker does with signals besides draining, and which failures a stop does not excuse."""

import os
import pty
import signal
import subprocess

import pytest

from lab.processes import program
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.ways_to_stop import (
    EVERY,
    GROUP,
    PROCESS,
    WITH_DEFAULT_SIGNALS,
    family_of,
    send,
    send_to_all,
)
from tq import Cause

JOBS = """
    import multiprocessing, signal, subprocess, sys
    from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
    from pathlib import Path

    def until_draining(name):
        Path(name).touch()
        while not current().draining:
            time.sleep(0.02)

    @app.task(kind="process")
    def child_pid():
        return os.getpid()

    @app.task
    def fail_in_drain(name):
        until_draining(name)
        if name == "terminates":
            command = subprocess.Popen(["sleep", "60"])
            command.terminate()
            command.wait()
        elif name == "other_signal":
            subprocess.run(["sh", "-c", "kill -HUP $$"], check=True)
        subprocess.run(["false"], check=True)

    @app.task(kind="process")
    def crash_in_drain(name):
        until_draining(name)
        os._exit(3)

    @app.task
    def run_command():
        subprocess.run(["sh", "-c", "echo $$ > new; mv new command; exec sleep 60"], check=True)

    def run_tidy_command(name):
        script = f"trap 'exit 3' TERM INT; touch {name}; while :; do sleep 1; done"
        subprocess.run(["sh", "-c", script], check=True)

    def hold(name):
        Path(name).touch()
        time.sleep(60)

    def use_pool(name):
        with ProcessPoolExecutor(1, multiprocessing.get_context(name.split("_")[0])) as pool:
            pool.submit(hold, name).result()

    def convert(name):
        if os.path.exists(name):
            return "converted"
        script = f"touch {name}; exec sleep 60"
        with ThreadPoolExecutor(1) as pool:
            pool.submit(subprocess.run, script, shell=True, check=name == "checked").result()
        return "partial"

    @app.task
    def convert_or_give_up(name):
        try:
            return current().step("convert", convert, name)
        except subprocess.CalledProcessError:
            return current().step("give up", str, "given up")

    for kind in ("thread", "process"):
        app.task(name=f"jobs.tidy_{kind}", kind=kind)(run_tidy_command)
        for method in ("spawn", "forkserver"):
            app.task(name=f"jobs.{method}_{kind}", kind=kind)(use_pool)

    @app.task(kind="process")
    def die_of_sigterm():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        Path("child.new").write_text(str(os.getpid()))
        os.rename("child.new", "child")
        time.sleep(60)

    def write_in_drain(name):
        until_draining(name)
        print("out", flush=True)
        print("error", file=sys.stderr)

    for kind in ("thread", "process"):
        app.task(name=f"jobs.write_{kind}", kind=kind)(write_in_drain)
"""
OWN_HANDLERS = """
    import faulthandler
    signal.signal(signal.SIGHUP, lambda *_: Path("reloaded").touch())
    faulthandler.register(signal.SIGUSR1, open("stacks", "a"))
"""


def start(project, *flags, source=JOBS, prefix=()):
    project.write(source)
    return project.start(*flags, prefix=(*WITH_DEFAULT_SIGNALS, *prefix))


def wait_for_files(project, *names):
    wait_until(lambda: all((project.directory / name).exists() for name in names), what=str(names))


def first_attempt(project, task_id):
    return wait_until(lambda: [a for a in project.client.get_task(task_id).view.attempts if a.ended_ms])[0]


def logged_signals(worker):
    return {each["signal"] for each in worker.events() if each["event"] == "signal_received"}


def test_every_process_carries_on_after_a_user_signal_and_under_nohup(project):
    worker = start(project, "--concurrency", "1", "--init", "--max-tasks", "100", prefix=("/usr/bin/nohup",))
    child = project.result(project.send("child_pid"))
    family = family_of(worker.pid)

    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        send(worker.pid, number, EVERY)

    wait_until(lambda: logged_signals(worker) == {"SIGUSR1", "SIGUSR2"})
    assert project.result(project.send("child_pid")) == child
    assert family_of(worker.pid) == family


@pytest.mark.parametrize("flags", [(), ("--max-tasks", "100")], ids=["alone", "supervised"])
def test_the_handlers_of_the_application_stay(project, flags):
    worker = start(project, "--concurrency", "1", *flags, source=JOBS + OWN_HANDLERS)
    child = project.result(project.send("child_pid"))

    send(worker.pid, signal.SIGHUP, PROCESS)
    send(worker.pid, signal.SIGUSR1, PROCESS)

    wait_for_files(project, "reloaded")
    wait_until((project.directory / "stacks").read_text)
    assert project.result(project.send("child_pid")) == child


def test_tasks_finish_after_the_terminal_has_closed(project):
    project.write(JOBS)
    ours, theirs = pty.openpty()
    flags = ("--broker-addr", project.address, "--queues", project.queue, "--concurrency", "2")
    with subprocess.Popen(
        [*WITH_DEFAULT_SIGNALS, program("tq-worker"), "jobs:app", *flags],
        stdout=theirs,
        stderr=theirs,
        cwd=project.directory,
    ) as worker:
        try:
            os.close(theirs)
            task_ids = [project.send(f"write_{kind}", kind) for kind in ("thread", "process")]
            wait_for_files(project, "thread", "process")
            os.close(ours)
            worker.send_signal(signal.SIGHUP)
            worker.send_signal(signal.SIGHUP)
            assert worker.wait(DEADLINE_S) == 0
        finally:
            worker.kill()
    assert [project.finished(each).status for each in task_ids] == ["completed"] * 2


def test_a_failure_of_the_tasks_own_counts_during_a_drain(project):
    worker = start(project)
    names = ("fails", "terminates", "other_signal")
    failing = [project.send("fail_in_drain", name) for name in names]
    crashing = project.send("crash_in_drain", "crashes")
    wait_for_files(project, *names, "crashes")

    assert worker.stop() == 0

    assert [project.finished(each).status for each in failing] == ["dead_letter"] * len(names)
    assert first_attempt(project, crashing).cause == Cause.CRASH


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_command_that_catches_the_signal_and_a_pool_that_gets_it_use_no_retry(project, number):
    worker = start(project, "--concurrency", "6")
    names = [f"{what}_{kind}" for what in ("tidy", "spawn", "forkserver") for kind in ("thread", "process")]
    task_ids = [project.send(name, name) for name in names]
    wait_for_files(project, *names)

    send_to_all(family_of(worker.pid), number)

    assert worker.wait() == 0
    attempts = [first_attempt(project, each) for each in task_ids]
    found = [(each.cause, f"died of the {number.name}" in each.error) for each in attempts]
    assert found == [(Cause.RELEASED, True)] * len(names)


def test_a_step_whose_command_dies_of_the_signal_runs_again(project):
    worker, names = start(project), ("checked", "unchecked")
    task_ids = [project.send("convert_or_give_up", name) for name in names]
    wait_for_files(project, *names)

    send(worker.pid, signal.SIGINT, GROUP)
    assert worker.wait() == 0
    start(project)

    assert [project.result(each) for each in task_ids] == ["converted"] * 2


@pytest.mark.parametrize("is_stopped", [True, False], ids=["the worker's follows", "no other follows"])
def test_a_sigterm_to_a_command_or_child_is_excused_only_if_it_stops_the_worker(project, is_stopped):
    worker = start(project)
    task_ids = [project.send("run_command"), project.send("die_of_sigterm")]
    wait_for_files(project, "command", "child")
    pids = [int((project.directory / name).read_text()) for name in ("command", "child")]
    victims = [each for each in family_of(worker.pid) if each.pid in pids]

    send_to_all(victims, signal.SIGTERM)
    if is_stopped:
        wait_until(lambda: not any(each.is_running() for each in victims))  # the worker has reaped them
        worker.terminate()

    causes = [first_attempt(project, each).cause for each in task_ids]
    assert causes == ([Cause.RELEASED] * 2 if is_stopped else [Cause.ERROR, Cause.CRASH])
    send(worker.pid, signal.SIGKILL, EVERY)


def test_sighup_drains_a_development_worker_before_its_broker_stops(project):
    project.connect(project.reserve_address())
    project.write(JOBS)
    worker = project.start("--dev", env={"TQ_REST_PORT": "0"}, prefix=WITH_DEFAULT_SIGNALS)
    project.send("write_thread", "thread")
    wait_for_files(project, "thread")

    send(worker.pid, signal.SIGHUP, GROUP)

    assert worker.wait() == 0
    assert "Task completed" in worker.log_path.read_text()
