"""What clients and workers finally report when one of their nodes is at `max_connections`."""

import random

import pytest

from tq.broker.admission.limits import Admission, Limits
from tq.dialling.selector import NodeSelector, parse_addresses
from tq.errors import BrokerUnavailable, NotLeader, TooManyConnections

LEADER, FOLLOWER = parse_addresses("127.0.0.1:1,127.0.0.1:2")


@pytest.mark.parametrize("nodes", [(LEADER, FOLLOWER), (FOLLOWER,)], ids=["listed", "by redirect"])
@pytest.mark.parametrize(
    "last", [NotLeader("the leader is n1"), BrokerUnavailable("the connection was reset")]
)
def test_limit_is_named_whichever_error_came_last(nodes, last):
    selector = NodeSelector(nodes, lambda: 0.0)
    selector.redirect(FOLLOWER, str(LEADER))
    selector.failed(LEADER, random.Random(1), Admission(Limits(connections_max=1)).refuse_connection(1))
    selector.connected()

    error = selector.explained(last)

    assert isinstance(error, TooManyConnections)
    assert "broker.max_connections" in error.text and str(LEADER) in error.text


def test_limit_is_forgotten_once_the_node_accepts_a_connection():
    selector, last = NodeSelector((LEADER,), lambda: 0.0), BrokerUnavailable("timed out")
    selector.failed(LEADER, random.Random(1), TooManyConnections("full"))
    selector.connected()
    assert selector.explained(last) is last
