"""When `cluster-status --wait` lets a rolling restart continue."""

import pytest

from tests.support.admin import Admin
from tq.admin.rollout import find_obstacles
from tq.messages import Cluster, Member


def cluster(committed=100, **follower):
    leader = Member("a", "", "leader", 2, committed, committed)
    return Cluster((leader, Member("b", "", "follower", 2, 100, 100)._replace(**follower)), "a")


@pytest.mark.parametrize(
    ("follower", "obstacle"),
    [
        ({"role": "unreachable"}, "b is unreachable"),
        ({"role": "observer", "is_joining": True}, "b is resyncing and does not vote yet"),
        ({"role": "candidate"}, "b does not follow a yet"),
        ({"term": 1}, "b does not follow a yet"),
        ({"applied_index": 40}, "b is 60 entries behind"),
    ],
)
def test_a_member_that_cannot_stand_in_is_named(follower, obstacle):
    assert find_obstacles(cluster(**follower), cluster()) == [obstacle]


def test_lag_from_writes_since_the_previous_poll_is_no_obstacle():
    assert find_obstacles(cluster(committed=150), cluster()) == []


def test_a_leader_is_required():
    assert find_obstacles(cluster()._replace(leader=""), cluster()) == ["there is no leader"]


def test_a_standalone_broker_is_settled():
    alone = Cluster((Member("a", "", "standalone", 0, 7, 7),), "a")
    assert find_obstacles(alone, alone) == []


@pytest.mark.parametrize(
    "arguments", [("--wait-timeout", "1s"), ("--wait", "--watch", "1"), ("--wait", "--wait-timeout", "nan")]
)
def test_wrong_options_are_usage_errors(arguments):
    assert Admin().run("cluster-status", *arguments).exit_code == 2
