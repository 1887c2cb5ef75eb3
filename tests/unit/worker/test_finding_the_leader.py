"""How soon a worker finds a new leader."""

from types import SimpleNamespace

import pytest

from tq.errors import BrokerUnavailable, NotLeader
from tq.model.parsing import parse_address
from tq.worker.link.connection import BrokerConnection, ConnectOptions

GRACE_S = 5


@pytest.mark.parametrize("election_s", [1, 4, 10, 25])
def test_a_worker_reaches_the_new_leader_within_the_grace_period(election_s):
    dead, _, elected = nodes = tuple(parse_address(f"n{number}:1") for number in range(3))
    slowest = SimpleNamespace(random=lambda: 0.999)
    connection = BrokerConnection(None, ConnectOptions(nodes, "", None), 1, None, slowest)

    now_s = 0
    while (address := connection._rotation.current) != elected:
        leader = dead if now_s < election_s else elected
        error = BrokerUnavailable() if address == dead else NotLeader("a follower", leader=str(leader))
        now_s += connection._after_failure(address, error)

    assert now_s - election_s < GRACE_S
