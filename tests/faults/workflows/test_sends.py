"""`ctx.send` and `ctx.send_signal` through a worker's death, a failover and a restore, in both languages."""

import json
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest

from lab.processes import TCP_ONLY, Process, broker_address, start_worker
from tests.conformance.node import node
from tests.support.admin import Admin
from tests.support.brokers import start_broker, start_cluster
from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from tq import Client

CASES = list(product(("task", "group", "handle", "running", "absent"), ("before", "after")))
LABELS = sorted(map("-".join, CASES))
LANGUAGES = ("python", "node")


class Shop:
    """The orders and workers of one broker or cluster."""

    def __init__(self, directory, address, stack):
        self.client = stack.enter_context(Client(address))
        self._directory, self._address, self._stack = directory, address, stack
        self._ledger = directory / "ledger"
        self._ledger.touch()

    def send_orders(self):
        for kind, moment in CASES:
            self.client.submit_task("order", json.dumps({"kind": kind, "moment": moment}).encode())

    def start_worker(self, language, name, hold=""):
        env = {"LEDGER": str(self._ledger), "HOLD": hold, "TQ_BROKER_ADDR": self._address}
        if language == "node":
            command = [node(), str(Path(__file__).with_name("sending_tasks.mjs"))]
            worker = Process(command, log_path=self._directory / f"{name}.log", env=env)
        else:
            arguments = (f"{__package__}.sending_tasks:app", "--concurrency", "20")
            worker = start_worker(
                self._directory, self._address, *arguments, name=name, python_path=ROOT, env=env
            )
        return self._stack.enter_context(worker)

    def hold_orders(self, language):
        """Return a worker whose orders are all held, once the work that they have sent has ended."""
        worker = self.start_worker(language, "held", hold="1")
        wait_until(lambda: self._lines().count("held") == len(CASES), what=worker.log_tail)
        wait_until(lambda: self._statuses("mail", "session").count("completed") == len(CASES) // 2)
        return worker

    def finish_orders(self, language):
        """Return the label and the key of every effect."""
        worker = self.start_worker(language, "free")
        wait_until(
            lambda: set(self._statuses("order", "mail", "session")) == {"completed"}, what=worker.log_tail
        )
        return sorted(line.split() for line in self._lines() if line != "held")

    def _lines(self):
        return self._ledger.read_text().splitlines()

    def _statuses(self, *task_types):
        return [task.status for task in self.client.list_tasks().tasks if task.task_type in task_types]


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def single_broker(directory, stack):
    broker = stack.enter_context(start_broker(directory, *TCP_ONLY, grace_s=1))
    return Shop(directory, broker_address(broker), stack)


@pytest.mark.parametrize(("language", "other"), [LANGUAGES, LANGUAGES[::-1]])
def test_a_kill_repeats_nothing_and_a_restore_has_the_same_keys_in_either_language(
    language, other, tmp_path, stack
):
    shop = single_broker(tmp_path, stack)
    shop.send_orders()
    shop.client.backup(str(tmp_path / "backup"))

    shop.hold_orders(language).kill()
    effects = shop.finish_orders(language)

    assert [label for label, _ in effects] == LABELS
    Admin().document("restore", str(tmp_path / "backup"), "--data-dir", str(tmp_path / "restored/data"))
    assert single_broker(tmp_path / "restored", stack).finish_orders(other) == effects


@pytest.mark.long("hosts")
@pytest.mark.parametrize("language", LANGUAGES)
def test_a_new_leader_knows_what_was_sent(language, tmp_path, stack):
    sections = {"broker": {"session_grace_seconds": 1}, "raft": {"failover_grace_seconds": 1}}
    brokers = start_cluster(tmp_path, stack, sections=lambda _: sections)
    shop = Shop(tmp_path, brokers.addresses, stack)
    shop.send_orders()
    worker = shop.hold_orders(language)

    brokers.kill(brokers.leader())
    worker.kill()

    assert [label for label, _ in shop.finish_orders(language)] == LABELS
