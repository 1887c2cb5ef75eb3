"""Stopping a whole cluster leaves its last node without a quorum."""

from contextlib import ExitStack

import pytest

from tests.support.brokers import start_cluster
from tq import Client, OutcomeUnknown


def test_a_leader_stops_cleanly_with_a_write_that_cannot_commit(tmp_path):
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        leader, followers = brokers.wait_for_leader(), brokers.followers()
        with Client(brokers.address(leader)) as client:
            client.submit_task("echo", b"")
            for name in followers:
                brokers.kill(name)
            with pytest.raises(OutcomeUnknown):
                client.kv.put("key", b"", call_timeout=1)

        assert brokers.processes[leader].stop() == 0
