"""Durable tasks that the last release began on its oldest Python finish on this tree and a newer Python."""

import shutil
import sys
from pathlib import Path

import pytest
from msgpack import packb, unpackb

from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import start_broker
from tests.support.environments import THIS_PYTHON, empty_environment, sdk_environment
from tests.support.paths import ROOT
from tests.support.release import extract_release
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client

RELEASE, OLD_PYTHON = "0.10.0", "3.11"
CONSTRAINTS = ("--constraints", ROOT / "constraints.txt")
RESULTS = {
    "values": ["SMALL", 422, "1.10"],
    "failures": [402, 0, 2, "missing", 3, 503, ["KeyError", "Declined"], True],
    "branches": [[f"{name} 1", f"{name} 2"] for name in ("left", "right", "up", "down")],
}

pytestmark = pytest.mark.timeout(900)  # it may have to download the interpreters


@pytest.fixture(scope="module")
def old_python(tmp_path_factory):
    directory = tmp_path_factory.mktemp("release")
    extract_release(directory, RELEASE, ["tq", "packaging/sdk", "README.md", "constraints.txt"])
    environment = empty_environment(directory / "environment", OLD_PYTHON)
    environment.install("--constraints", directory / "constraints.txt", directory / "packaging/sdk")
    return environment.python


@pytest.mark.parametrize("version", [THIS_PYTHON, "3.15"])
def test_no_task_is_parked_and_no_step_is_repeated(version, old_python, tmp_path):
    new_python = sys.executable
    if version != THIS_PYTHON:
        new_python = sdk_environment(tmp_path / "environment", *CONSTRAINTS, python=version).python
    site = tmp_path / "site"
    site.mkdir()
    program = Path(shutil.copy(Path(__file__).with_name("moving_tasks.py"), site))

    with start_broker(tmp_path, *TCP_ONLY) as broker, Client(broker_address(broker)) as client:

        def start_worker(python, name):
            command = (python, "-m", "tq.worker.main", "moving_tasks:app")
            env = {"TQ_BROKER_ADDR": broker_address(broker)}
            return Process(command, log_path=tmp_path / name, env=env, directory=site)

        def is_at_rest(task_id):
            task, steps = client.get_task(task_id), client.list_steps(task_id)
            is_waiting = task.status == "blocked" and any(step.name == "go" for step in steps)
            return task.has_ended or is_waiting

        def have_ended(quantifier):
            return quantifier(client.get_task(each).has_ended for each in task_ids.values())

        task_ids = {name: client.submit_task(name, packb([[], {}])) for name in RESULTS}
        with start_worker(old_python, "old.log") as worker:
            wait_until(lambda: all(map(is_at_rest, task_ids.values())), what=worker.log_tail)
            assert not have_ended(any), worker.log_tail()
        effects = (site / "effects").read_text()
        (site / "note").unlink()
        # Changed code is checked more strictly, and a new Python usually comes with some.
        program.write_text(program.read_text() + "\n# Changed.\n")

        with start_worker(new_python, "new.log") as worker:
            for task_id in task_ids.values():
                client.signal(task_id, "go")
            wait_until(lambda: have_ended(all) or any(worker.events("task_parked")), what=worker.log_tail)
            assert have_ended(all), [client.get_task(each).state_reason for each in task_ids.values()]

        for name, task_id in task_ids.items():
            assert unpackb(client.wait_for_result(task_id, timeout=DEADLINE_S)) == [*RESULTS[name], version]

    assert (site / "effects").read_text() == effects and not (site / "note").exists()
    assert len(set(effects.splitlines())) == len(effects.splitlines()) == 28
