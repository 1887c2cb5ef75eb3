"""Stopping a worker never fails a task, however it is stopped.

One worker for each way of stopping runs a task of every executor, with and without a command. No task allows
a retry, and each must complete or be back in its queue with no failure and no crash counted.
"""

import os
import signal
from contextlib import ExitStack
from functools import partial

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.waiting import wait_until
from tests.support.ways_to_stop import (
    EVERY,
    GROUP,
    PROCESS,
    WAYS_TO_STOP,
    WITH_DEFAULT_SIGNALS,
    WayToStop,
    family_of,
    reads_the_gate,
    send,
    send_to_all,
)
from tests.system.worker.conftest import Project
from tq import Cause

JOBS = """
    import subprocess
    from pathlib import Path

    def command(name):
        return ["sh", "-c", f"touch {name}.began; exec cat gate"]

    def is_over(name):
        Path(f"{name}.began").touch()
        return current().draining and os.path.exists("end")

    def plain(name):
        while not is_over(name):
            time.sleep(0.05)

    def with_command(name):
        subprocess.run(command(name), check=True)

    async def plain_async(name):
        while not is_over(name):
            await asyncio.sleep(0.05)

    async def with_command_async(name):
        process = await asyncio.create_subprocess_exec(*command(name))
        assert await process.wait() == 0

    for kind in ("thread", "process"):
        app.task(name=f"jobs.{kind}", kind=kind)(plain)
        app.task(name=f"jobs.{kind}_command", kind=kind)(with_command)
    app.task(name="jobs.async")(plain_async)
    app.task(name="jobs.async_command")(with_command_async)
    app.batch(name="jobs.batch", size=1)(lambda names: plain(*names))
    app.batch(name="jobs.batch_command", size=1)(lambda names: with_command(*names))
"""
TASKS = [f"{kind}{suffix}" for kind in ("thread", "process", "async", "batch") for suffix in ("", "_command")]
PARENTS = {
    "alone": (),
    "init": ("--init",),
    "supervisor": ("--max-tasks", "1000"),  # the supervisor of --processes, at the cost of one worker
    "both": ("--init", "--processes", "2"),
}
CASES = [
    *((way, "alone") for way in WAYS_TO_STOP),
    # A parent only passes signals on and reports deaths, so each gets every target and a kill once.
    (WayToStop(signal.SIGINT, GROUP), "init"),
    (WayToStop(signal.SIGQUIT, PROCESS), "init"),
    (WayToStop(signal.SIGTERM, EVERY, then_kill=PROCESS), "init"),
    (WayToStop(signal.SIGINT, PROCESS), "supervisor"),
    (WayToStop(signal.SIGINT, GROUP), "supervisor"),
    (WayToStop(signal.SIGHUP, PROCESS), "supervisor"),
    (WayToStop(signal.SIGQUIT, EVERY), "supervisor"),
    (WayToStop(signal.SIGTERM, PROCESS, then_kill=PROCESS), "supervisor"),
    (WayToStop(signal.SIGTERM, EVERY), "both"),
]
until = partial(wait_until, every=0.05)
FALSE_ALARMS = {"child_failed", "child_died", "process_died", "lease_keeper_failed", "task_failed"}


@pytest.fixture(scope="module")
def impatient_address(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("broker"), *TCP_ONLY, grace_s=SHORT_GRACE_S) as broker:
        yield broker_address(broker)


@pytest.fixture
def project(tmp_path, impatient_address):
    with ExitStack() as stack:
        yield Project(tmp_path, impatient_address, stack)


@pytest.mark.parametrize(("way", "parent"), CASES, ids=str)
def test_no_task_fails(project, way, parent):
    project.write(JOBS)
    os.mkfifo(project.directory / "gate")
    with ExitStack() as stack:
        gate = stack.enter_context(open(project.directory / "gate", "r+b", buffering=0))
        flags = ("--concurrency", str(len(TASKS)), *PARENTS[parent])
        worker = project.start(*flags, prefix=WITH_DEFAULT_SIGNALS)
        task_ids = {name: project.send(name, name) for name in TASKS}
        until(lambda: len(list(project.directory.glob("*.began"))) == len(TASKS), what=worker.log_tail)
        stack.callback(send_to_all, family := family_of(worker.pid), signal.SIGKILL)
        until(lambda: sum(map(reads_the_gate, family)) == len(TASKS) // 2)

        send(worker.pid, way.number, way.target)
        if way.then_kill:
            pid = until(lambda: draining_pid(project))
            send(pid if way.then_kill == PROCESS else worker.pid, signal.SIGKILL, way.then_kill)
        elif way.lets_tasks_finish:
            (project.directory / "end").touch()
            gate.close()
        exit_code = worker.wait()
        tasks = {name: until(lambda id=id: settled(project, id)) for name, id in task_ids.items()}

    for name, task in tasks.items():
        [attempt] = task.view.attempts
        is_hit = (
            "command" in name and way.target != PROCESS and (way.target == EVERY or "process" not in name)
        )
        must_complete = way.lets_tasks_finish and not is_hit
        assert task.status == ("completed" if must_complete else "pending"), (name, attempt.error)
        if attempt.cause == Cause.LEASE_LOST and way.then_kill:
            assert "--graceful-shutdown-timeout" in attempt.error, name
        else:
            assert attempt.cause in (Cause.DONE, Cause.RELEASED), (name, attempt.error)
    events = list(worker.events())
    assert not FALSE_ALARMS & {each["event"] for each in events}, worker.log_tail()
    assert way.number.name in [each.get("signal") for each in events]
    assert way.then_kill or exit_code == 0


def draining_pid(project):
    """The broker has heard of the drain from all the worker's sessions."""
    workers = [each for each in project.client.workers() if project.queue in each.queues]
    return all(each.status == "draining" for each in workers) and workers[0].pid


def settled(project, task_id):
    task = project.client.get_task(task_id)
    return task if task.status != "in_progress" else None
