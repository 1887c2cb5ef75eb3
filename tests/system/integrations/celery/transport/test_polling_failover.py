"""A poller keeps its messages while the leader changes and the cluster restarts."""

from contextlib import ExitStack

from kombu import Connection

from tests.support.brokers import NAMES, start_cluster
from tests.support.waiting import DEADLINE_S
from tq.integrations.celery.channels import poller
from tq.integrations.celery.endpoint import endpoint_of


def test_every_message_is_delivered_once_and_in_order(tmp_path, monkeypatch):
    monkeypatch.setattr(poller, "CLAIM_SECONDS", DEADLINE_S)
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        url = f"tq://{brokers.addresses}"
        client = stack.enter_context(endpoint_of(url).client)
        queue = stack.enter_context(Connection(url)).SimpleQueue("polled")
        for number in range(9):
            queue.put(number)

        held = [queue.get_nowait() for _ in range(3)]
        leader = brokers.wait_for_leader()
        brokers.kill(leader)
        held[0].ack()
        held += [queue.get_nowait() for _ in range(3)]
        brokers.kill(*(name for name in NAMES if name != leader))
        held[1].requeue()
        for name in NAMES:
            brokers.start(name)
        held += [queue.get_nowait() for _ in range(4)]
        held[-1].ack(multiple=True)

        assert [each.payload for each in held] == [0, 1, 2, 3, 4, 5, 1, 6, 7, 8]
        ids = [each.task_id for each in client.list_tasks(queue="polled", call_timeout=DEADLINE_S).tasks]
        assert [each.status for each in client.wait_for_tasks(ids, DEADLINE_S)] == ["completed"] * 9
