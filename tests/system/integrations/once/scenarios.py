"""Faults of real workers and brokers around a commit. In each, a plain step is the control."""

import signal
import sys
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

from lab.processes import TCP_ONLY, Process, broker_address, start_worker
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.once.databases import entries, reset
from tq import App

CONTROL = "plain after"


class Billing:
    """A broker and the workers of `billing`. A bill's name is its task type and the moment of its fault."""

    def __init__(self, framework, url, directory, stack):
        self.directory, self.stack = directory, stack
        self.env = {"ONCE_FRAMEWORK": framework, "ONCE_URL": str(url), "ONCE_DIRECTORY": str(directory)}
        self.names = [CONTROL, "blocking after", "async after", "blocking before"]
        if url.drivername != "sqlite":  # it has one writer at a time
            self.names.append("async before")
        self.ids = []
        self.start_broker(directory)

    def start_broker(self, directory):
        self.broker = self.stack.enter_context(start_broker(directory, *TCP_ONLY, grace_s=1))
        self.address = broker_address(self.broker)
        self.app = self.stack.enter_context(closing(App(self.address)))

    def start_worker(self, name, *arguments, holds=""):
        arguments = (f"{__package__}.billing:app", "--concurrency", "12", *arguments)
        env = self.env | {"ONCE_HOLDS": holds}
        worker = start_worker(self.directory, self.address, *arguments, name=name, python_path=ROOT, env=env)
        return self.stack.enter_context(worker)

    def send(self, task_type, *args):
        call = App().task(name=task_type)(lambda *args: None).prepare(*args)
        return self.app.handle(self.app.client.submit_tasks([call.task])[0])

    def hold_bills(self, *arguments):
        """Return a worker in which each bill has reached its moment. It leaves the receipts to the next."""
        worker = self.start_worker("first", "--queues", "default", *arguments, holds="1")
        worker.wait_for_event("ready")
        self.send("migrate").result(DEADLINE_S)
        for name in self.names:
            self.ids.append(self.send(name.split()[0], name).id)
            wait_until((self.directory / name).exists, what=worker.log_tail)
        return worker

    def finish_bills(self):
        (self.directory / "released").touch()
        assert [self.app.handle(each).result(DEADLINE_S) for each in self.ids] == self.names
        self.send("relay").result(DEADLINE_S)


def kill(billing):
    billing.hold_bills().kill()
    billing.start_worker("second")


def freeze(billing):
    first = billing.hold_bills("--heartbeat-interval", "3")
    first.send(signal.SIGSTOP)
    try:
        billing.start_worker("second")
        wait_until(
            lambda: any(billing.app.client.get_task(each).worker_id == "second" for each in billing.ids[3:])
        )
        (billing.directory / "released").touch()
    finally:
        first.send(signal.SIGCONT)
    first.stop(DEADLINE_S)


def restore(billing):
    """The backup has no saved step and no receipt, and the outbox is empty when it is restored."""
    first = billing.hold_bills()
    backup, restored = billing.directory / "backup", billing.directory / "restored"
    billing.app.client.backup(str(backup))
    billing.finish_bills()
    first.kill()
    billing.broker.kill()
    Admin().document("restore", str(backup), "--data-dir", str(restored / "data"))
    billing.start_broker(restored)
    billing.start_worker("second")


def check_fault(fault, framework, url, directory):
    reset(url)
    with ExitStack() as stack:
        billing = Billing(framework, url, directory, stack)
        fault(billing)
        billing.finish_bills()
        for receipt in billing.app.client.list_tasks(task_type="receipt").tasks:
            billing.app.handle(receipt.task_id).result(DEADLINE_S)
    written = Counter(entries(url))
    assert written.pop(CONTROL) >= 2
    del written[f"receipt for {CONTROL}"]
    assert written == {each: 1 for name in billing.names[1:] for each in (name, f"receipt for {name}")}


def check_django_cases(url, directory):
    cases = Path(__file__).with_name("django_cases.py")
    options = ("--tb=short", "--confcutdir", str(cases.parent), "-p", "tq.testing", "-p", "pytest_timeout")
    command = (sys.executable, "-m", "pytest", *options, str(cases))
    env = {"ONCE_URL": str(url), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    with Process(command, log_path=directory / "log", env=env, directory=ROOT) as process:
        assert process.wait(2 * DEADLINE_S) == 0, (directory / "log").read_text()
