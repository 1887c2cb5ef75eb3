"""Leader changes do not disturb running tasks."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.processes import Process, start_worker, wait_until
from tests.support.brokers import start_cluster
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tests.system.broker.replication.slow_tasks import VARIABLE
from tq import Client, Task

COUNT = 4


def test_running_tasks_are_not_restarted_by_transfer_pause_or_death_of_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, str(tmp_path))
    payloads = [b"task %d" % number for number in range(COUNT)]
    began = tmp_path / "began"
    began.touch()
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        client = stack.enter_context(Client(brokers.addresses))
        arguments = ("tests.system.broker.replication.slow_tasks:app", "--concurrency", str(2 * COUNT))
        worker = stack.enter_context(start_worker(tmp_path, brokers.addresses, *arguments, python_path=ROOT))
        ids = client.submit_tasks([Task("slow", payload, timeout=120) for payload in payloads])
        wait_until(
            lambda: len(began.read_bytes().splitlines()) == COUNT or None, DEADLINE_S, what=worker.log_tail
        )

        second = brokers.followers()[0]
        assert brokers.ask(second, "POST", "/cluster/transfer", {"node_id": second})[1]["leader"] == second
        until_served_by(worker, brokers.address(second))

        brokers.pause(second)
        third = brokers.wait_for_leader()
        until_served_by(worker, brokers.address(third))
        brokers.resume(second)
        brokers.wait_for_role(third, second, "follower")

        brokers.kill(third)
        until_served_by(worker, brokers.address(brokers.wait_for_leader()))
        (tmp_path / "go").touch()
        assert client.wait_for_results(ids, timeout=DEADLINE_S) == payloads
        assert sorted(began.read_bytes().splitlines()) == payloads
        tasks = [client.get_task(task_id) for task_id in ids]
        assert [(task.status, len(task.attempts)) for task in tasks] == [("completed", 1)] * COUNT


def until_served_by(worker: Process, address: str) -> None:
    """Wait until the worker has registered at this node."""

    def is_there() -> bool | None:
        found = [event for event in worker.events() if event.get("event") in ("ready", "reconnected")]
        return (bool(found) and found[-1]["address"] == address) or None

    wait_until(is_there, DEADLINE_S, what=worker.log_tail)
