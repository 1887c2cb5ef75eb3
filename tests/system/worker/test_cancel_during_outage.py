"""A task is cancelled while its worker has no connection to the broker."""

import os
import signal
from contextlib import ExitStack

from lab.ports import ReservedPort
from lab.processes import TCP_ONLY, broker_address, start_worker
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client

APPLICATION = """
import pathlib, tq
from tests.support.waiting import wait_until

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
"""


def test_the_step_in_progress_is_compensated_after_the_worker_has_reconnected(tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    with ExitStack() as stack:
        port = stack.enter_context(ReservedPort()).number
        broker = start_broker(tmp_path, *TCP_ONLY, port=port, grace_s=DEADLINE_S)
        stack.callback(broker.kill)
        address = broker_address(broker)
        worker = start_worker(tmp_path, address, "shop:app", python_path=f"{tmp_path}{os.pathsep}{ROOT}")
        stack.callback(worker.kill)
        with Client(address, timeout=DEADLINE_S) as client:
            task_id = client.submit_task("order", b"[]")
        wait_until((tmp_path / "charged").exists)

        os.kill(worker.pid, signal.SIGSTOP)
        broker.kill()
        stack.callback(start_broker(tmp_path, *TCP_ONLY, port=port, grace_s=DEADLINE_S).kill)
        with Client(address, timeout=DEADLINE_S) as client:
            client.cancel_task(task_id, force=True)
        os.kill(worker.pid, signal.SIGCONT)

        wait_until((tmp_path / "refunded").exists, what=worker.log_tail)
