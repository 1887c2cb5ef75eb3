"""A task with `keep_warm` through a rolling upgrade, the loss of its leader and the loss of its worker."""

from contextlib import ExitStack
from functools import partial
from itertools import count

import pytest

from lab.processes import program, start_worker
from tests.faults.workflows.warm_tasks import app, counter, in_process
from tests.support.brokers import NAMES, SHORT_GRACE_S, define_cluster
from tests.support.paths import ROOT
from tests.support.release import extract_release
from tests.support.waiting import DEADLINE_S, wait_until
from tq.broker.machine.versions import SUPPORTED_VERSION

CURRENT = (program("tq-broker"),)
COLD = "waiting for the signal 'add'"


@pytest.mark.timeout(600)
def test_a_conversation_turns_warm_with_the_upgrade_and_survives_faults(tmp_path, monkeypatch):
    old = extract_release(tmp_path / "release", "0.6.0").command("tq.broker")
    totals = count(1)

    def ask():
        """Return the token of the run that has answered."""
        total, token = handle.ask("add", 1, DEADLINE_S)
        assert total == next(totals)
        return token

    def is_warm(task):
        def reason():
            return (text := app.client.get_task(task.id).state_reason).startswith(COLD) and text

        return wait_until(reason, every=0.02) != COLD

    def is_answered_warm():
        """An election on a busy machine may end any one hold."""
        first = ask()
        return is_warm(handle) and ask() == first and is_warm(handle)

    def wait_for_version(version):
        wait_until(
            lambda: {each.get("cluster_version") for each in brokers.members("n1").values()} == {version},
            every=0.2,
        )

    def work(name):
        arguments = ("tests.faults.workflows.warm_tasks:app", "--concurrency=2")
        return stack.enter_context(
            start_worker(tmp_path, brokers.addresses, *arguments, name=name, python_path=ROOT)
        )

    with ExitStack() as stack:
        brokers = define_cluster(
            tmp_path, stack, sections=lambda _: {"broker": {"session_grace_seconds": SHORT_GRACE_S}}
        )
        for name in NAMES:
            brokers.start(name, old)
        brokers.wait_for_leader()
        wait_for_version(6)
        monkeypatch.setenv("TQ_BROKER_ADDR", brokers.addresses)
        stack.callback(app.close)
        worker = work("first")
        handle = counter.send()
        for name in NAMES:
            ask()
            assert not is_warm(handle)
            brokers.stop(name)
            brokers.restart(name, CURRENT)
            transfer = partial(brokers.ask, name, "POST", "/cluster/transfer", {"node_id": name})
            wait_until(lambda name=name, transfer=transfer: transfer()[1].get("leader") == name, every=0.2)
        wait_for_version(SUPPORTED_VERSION)
        assert not is_warm(in_process.send())
        wait_until(is_answered_warm)

        brokers.processes[brokers.wait_for_leader()].kill()
        wait_until(is_answered_warm)

        worker.kill()
        work("second")
        wait_until(is_answered_warm)  # the task has no retry, so none of this has used one
