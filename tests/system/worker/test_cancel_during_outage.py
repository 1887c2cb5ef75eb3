"""A task is cancelled while its worker has no connection to the broker, or just before."""

import os
import signal
from contextlib import ExitStack

import pytest

from lab.ports import ReservedPort
from lab.processes import TCP_ONLY, broker_address, start_worker
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client

APPLICATION = """
import asyncio, contextlib, pathlib, tq
from tests.support.waiting import async_wait_until, wait_until

app = tq.App()
folder = pathlib.Path(__file__).parent

def charge():
    (folder / "charged").touch()
    wait_until(lambda: tq.current().cancelled)

@app.task
def refund():
    (folder / "refunded").touch()

@app.task(name="order")
def order():
    tq.current().step("charge", charge)
    tq.current().compensate("refund", refund.si())

@app.task(name="export")
async def export():
    attempt = "second" if (folder / "first").exists() else "first"
    (folder / attempt).touch()
    while not (folder / "finish").exists():
        with contextlib.suppress(asyncio.CancelledError):
            await async_wait_until((folder / "finish").exists)
    return attempt
"""


class Shop:
    """A broker that can be restarted, and a worker."""

    def __init__(self, directory, stack):
        (directory / "shop.py").write_text(APPLICATION)
        self._directory, self._stack = directory, stack
        self._port = stack.enter_context(ReservedPort()).number
        self._start_broker()
        self.address = broker_address(self._broker)
        path = f"{directory}{os.pathsep}{ROOT}"
        self.worker = start_worker(directory, self.address, "shop:app", python_path=path)
        stack.callback(self.worker.kill)

    def client(self):
        return Client(self.address, timeout=DEADLINE_S)

    def restart_broker(self):
        self._broker.kill()
        self._start_broker()

    def _start_broker(self):
        self._broker = start_broker(self._directory, *TCP_ONLY, port=self._port, grace_s=DEADLINE_S)
        self._stack.callback(self._broker.kill)


@pytest.fixture
def shop(tmp_path):
    with ExitStack() as stack:
        yield Shop(tmp_path, stack)


def test_the_step_in_progress_is_compensated_after_the_worker_has_reconnected(shop, tmp_path):
    with shop.client() as client:
        task_id = client.submit_task("order", b"[]")
    wait_until((tmp_path / "charged").exists)

    os.kill(shop.worker.pid, signal.SIGSTOP)
    shop.restart_broker()
    with shop.client() as client:
        client.cancel_task(task_id, force=True)
    os.kill(shop.worker.pid, signal.SIGCONT)

    wait_until((tmp_path / "refunded").exists, what=shop.worker.log_tail)


def test_a_worker_reconnects_while_it_runs_a_cancelled_attempt_and_its_retry(shop, tmp_path):
    with shop.client() as client:
        task_id = client.submit_task("export", b"[]")
        wait_until((tmp_path / "first").exists)
        client.cancel_task(task_id, force=True)
        client.retry_task(task_id)
    wait_until((tmp_path / "second").exists)

    shop.restart_broker()
    shop.worker.wait_for_event("reconnected")
    (tmp_path / "finish").touch()

    with shop.client() as client:
        assert b"second" in client.wait_for_result(task_id, timeout=DEADLINE_S)
