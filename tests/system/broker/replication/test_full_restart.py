"""An orderly stop of the whole cluster keeps the history that the leader has not saved yet."""

from contextlib import ExitStack

from tests.support.brokers import NAMES, start_cluster
from tests.support.waiting import wait_until
from tq import Client


def test_stopping_all_nodes_at_once_loses_no_history(tmp_path):
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        with Client(brokers.addresses) as client:
            client.submit_task("unserved")
            wait_until(lambda: len({each.applied_index for each in client.cluster().members}) == 1)
        for broker in brokers.processes.values():
            broker.terminate()
        assert [broker.wait() for broker in brokers.processes.values()] == [0, 0, 0]

        for name in NAMES:
            brokers.start(name)
        brokers.wait_for_leader()
        with Client(brokers.addresses) as client:
            assert [count for count in client.series().submitted if count > 0] == [1]
