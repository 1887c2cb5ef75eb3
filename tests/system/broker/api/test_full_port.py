"""The real programs at a broker whose TCP port is full."""

from contextlib import ExitStack

from lab.processes import TCP_ONLY, broker_address, start_worker
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client


def test_a_worker_and_tq_admin_get_past_the_senders(tmp_path):
    with start_broker(tmp_path, *TCP_ONLY, "--max-connections", "4") as broker, ExitStack() as stack:
        senders = [stack.enter_context(Client(broker_address(broker), timeout=DEADLINE_S)) for _ in range(4)]
        task_ids = [sender.submit_task("echo", b"") for sender in senders]

        assert Admin(broker_address(broker)).run("health", "--strict").exit_code == 0
        with start_worker(tmp_path, broker_address(broker)):
            wait_until(lambda: senders[0].get_task(task_ids[-1]).status == "completed", every=0.1)
