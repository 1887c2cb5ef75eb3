"""Stopping a Node worker never fails a task, in any of the ways in which Python's is stopped.

No task allows a retry, and each must complete or be back in its queue with no failure and no crash counted.
"""

import json
import os
import signal
import uuid
from contextlib import ExitStack
from functools import partial

import pytest

from lab.processes import TCP_ONLY, Process, broker_address
from tests.conformance.node import node, start
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.ways_to_stop import (
    PROCESS,
    WAYS_TO_STOP,
    WITH_DEFAULT_SIGNALS,
    family_of,
    reads_the_gate,
    send,
    send_to_all,
)
from tq import Cause, Client

WORKER = ROOT / "tests" / "conformance" / "programs" / "stoppable.mjs"
TASKS = ("plain", "plain_step", "command", "command_step")
GRACE_S = 0.5
"""No worker reconnects here, so the grace period only delays the return of a killed worker's tasks."""
until = partial(wait_until, every=0.02)


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("broker"), *TCP_ONLY, grace_s=GRACE_S) as broker:
        yield broker_address(broker)


@pytest.mark.parametrize("way", WAYS_TO_STOP, ids=str)
def test_no_task_fails(way, address, tmp_path):
    queue = uuid.uuid4().hex
    os.mkfifo(tmp_path / "gate")
    with ExitStack() as stack:
        client = stack.enter_context(Client(address, timeout=DEADLINE_S))
        gate = stack.enter_context(open(tmp_path / "gate", "r+b", buffering=0))
        command = [*WITH_DEFAULT_SIGNALS, node(), WORKER]
        env = {"TQ_BROKER_ADDR": address, "QUEUE": queue}
        worker = stack.enter_context(Process(command, log_path=tmp_path / "log", env=env, directory=tmp_path))
        task_ids = {name: client.submit_task(name, b"{}", queue=queue, max_retries=0) for name in TASKS}
        until(lambda: len(list(tmp_path.glob("*.began"))) == len(TASKS), what=worker.log_tail)
        stack.callback(send_to_all, family := family_of(worker.pid), signal.SIGKILL)
        until(lambda: sum(map(reads_the_gate, family)) == len(TASKS) // 2)

        send(worker.pid, way.number, way.target)
        if way.then_kill:
            until(
                lambda: any(queue in each.queues and each.status == "draining" for each in client.workers())
            )
            send(worker.pid, signal.SIGKILL, way.then_kill)
        elif way.lets_tasks_finish:
            (tmp_path / "end").touch()
            gate.close()
        exit_code = worker.wait()
        until(lambda: all(client.get_task(each).status != "in_progress" for each in task_ids.values()))
        tasks = {name: client.get_task(each) for name, each in task_ids.items()}

    for name, task in tasks.items():
        [attempt] = task.view.attempts
        is_hit = "command" in name and way.target != PROCESS
        must_complete = way.lets_tasks_finish and not is_hit
        assert task.status == ("completed" if must_complete else "pending"), (name, attempt.error)
        if attempt.cause == Cause.LEASE_LOST and way.then_kill:
            assert "--graceful-shutdown-timeout" in attempt.error, name
        else:
            assert attempt.cause in (Cause.DONE, Cause.RELEASED), (name, attempt.error)
    assert "task_failed" not in [each["event"] for each in worker.events()], worker.log_tail()
    assert way.then_kill or exit_code == 0


DRAINED = """
    const app = new tq.App();
    const stuck = () => new Promise(() => setInterval(() => {}, 1000));
    app.task("run", { queue: process.env.QUEUE }, ({ isStuck }) => (isStuck ? stuck() : null));
    await app.work({ workerId: process.env.QUEUE, gracefulShutdownTimeout: "10ms" });
    setTimeout(() => console.log(JSON.stringify({ event: "went_on" })), 11_000).unref();
"""


@pytest.mark.parametrize("is_stuck", [False, True])
def test_an_operators_drain_ends_the_worker_and_not_its_program(is_stuck, address, tmp_path):
    queue = uuid.uuid4().hex
    env = {"TQ_BROKER_ADDR": address, "QUEUE": queue}
    with Client(address, timeout=DEADLINE_S) as client, start(DRAINED, tmp_path / "log", env) as worker:
        task_id = client.submit_task("run", json.dumps({"isStuck": is_stuck}).encode(), queue=queue)
        until(lambda: client.get_task(task_id).status == ("in_progress" if is_stuck else "completed"))

        client.drain_worker(queue)

        if is_stuck:
            worker.wait_for_event("handlers_running")
            worker.wait_for_event("went_on")
            worker.terminate()
        assert worker.wait() == (-signal.SIGTERM if is_stuck else 0)
