"""An orderly stop of the whole cluster keeps the history that the leader has not saved yet."""

from contextlib import ExitStack

from tests.support.waiting import wait_until
from tests.system.broker.replication.brokers import ANSWER_SECONDS, NAMES, Brokers
from tq import Client
from tq.broker.machine.versions import SUPPORTED_VERSION


def test_stopping_all_nodes_at_once_loses_no_history(tmp_path):
    with ExitStack() as stack:
        brokers = Brokers(tmp_path, stack)
        with Client(brokers.addresses) as client:

            def applied():
                return {(each.cluster_version, each.applied_index) for each in client.cluster().members}

            def is_settled():
                return [version for version, _ in applied()] == [SUPPORTED_VERSION]

            wait_until(is_settled, ANSWER_SECONDS)
            client.submit_task("unserved")
            wait_until(is_settled, ANSWER_SECONDS)
        for broker in brokers.running.values():
            broker.terminate()
        assert [broker.wait() for broker in brokers.running.values()] == [0, 0, 0]

        for name in NAMES:
            brokers.start(name)
        brokers.leader()
        with Client(brokers.addresses) as client:
            assert [count for count in client.series().submitted if count > 0] == [1]
