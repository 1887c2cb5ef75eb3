"""A leader that is found dead is replaced at once, and nothing else causes an election."""

from itertools import permutations, product

import pytest

from tests.unit.broker.replication.single_core import ONES, SingleCore
from tests.unit.broker.replication.virtual_cluster import DELAY, TIMES, Node, VirtualCluster
from tq.broker.replication.raft.messages import LeaderHeartbeat, PreVote, PreVoteRequest

AT_ONCE_SECONDS = TIMES.election_min / 4
"""Before any timer, including that of a round's second request."""
SEEDS = range(5)


def led_cluster(size: int, seed: int = 1) -> tuple[VirtualCluster, Node, list[Node]]:
    cluster = VirtualCluster(size, seed=seed)
    leader = cluster.elect()
    cluster.commit(b"kept")
    cluster.settle()
    return cluster, leader, [node for node in cluster.nodes.values() if node is not leader]


def assert_no_election_follows(cluster: VirtualCluster, leader: Node) -> None:
    term = max(cluster.leaders)
    cluster.run(5 * TIMES.election_max)
    cluster.commit_on(leader, b"later")
    assert {node.core.status.term for node in cluster.nodes.values()} == {term}


def follower_of_b() -> SingleCore:
    node = SingleCore(ONES)
    node.hear("b", LeaderHeartbeat(1, 1, 0))
    return node


def report_gone(node: SingleCore, peer: str) -> list[str]:
    """Return whom the node then asks for a pre-vote."""
    node.core.disconnected(peer, 1)
    node.core.gone(peer, 1)
    return [to for to, message in node.go() if isinstance(message, PreVoteRequest)]


# ---------------------------------------------------------------- a dead leader


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("gap_s", [0.0, DELAY / 2, 5 * DELAY])
def test_dead_leader_is_replaced_at_once_in_whatever_order_its_followers_find_out(
    size: int, gap_s: float
) -> None:
    for order in permutations(range(size - 1)):
        cluster, leader, followers = led_cluster(size)
        for follower, place in zip(followers, order, strict=True):
            cluster.report_gone(follower, leader, place * gap_s)
        leader.crash()

        cluster.run_until(lambda cluster=cluster: cluster.leader is not None, AT_ONCE_SECONDS)

        assert cluster.leader.core.status.term == leader.core.status.term + 1


@pytest.mark.parametrize("size", [3, 5])
def test_dead_leader_is_replaced_at_once_whichever_followers_lack_entries(size: int) -> None:
    """A follower with a longer log may have asked before the others knew, and must ask them again."""
    for lengths in product(range(3), repeat=size - 1):
        cluster, leader, followers = led_cluster(size)
        for number in range(max(lengths)):
            for follower, length in zip(followers, lengths, strict=True):
                if length <= number:
                    cluster.cut.add((leader.name, follower.name))
            cluster.propose(b"%d" % number, leader)
            cluster.run(0.03)
        last = min(follower.journal.last.index for follower in followers) - min(lengths)
        assert tuple(follower.journal.last.index - last for follower in followers) == lengths
        for place, follower in enumerate(followers):
            cluster.report_gone(follower, leader, place * 5 * DELAY)
        leader.crash()

        cluster.run_until(lambda cluster=cluster: cluster.leader is not None, AT_ONCE_SECONDS)


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("seed", SEEDS)
def test_followers_that_never_probe_elect_a_leader_by_their_timeout(size: int, seed: int) -> None:
    cluster, leader, followers = led_cluster(size, seed)
    cluster.report_gone(followers[0], leader)
    leader.crash()

    cluster.run(TIMES.election_min - TIMES.heartbeat)
    assert cluster.leader is None
    cluster.run_until(lambda: cluster.leader is not None, TIMES.election_max)


def test_follower_stops_naming_and_protecting_a_leader_that_is_gone() -> None:
    node = follower_of_b()
    assert node.hear("c", PreVoteRequest(1, 7, 5, 1)) == [("c", PreVote(1, 7, False))]

    assert report_gone(node, "b") == ["b", "c"]

    assert (node.core.leader, node.core.hears_leader) == ("", False)
    assert node.hear("c", PreVoteRequest(1, 8, 5, 1)) == [("c", PreVote(1, 8, True))]


# ---------------------------------------------------------------- wrong and late reports


def test_message_from_the_leader_ends_the_belief_that_it_is_gone() -> None:
    node = follower_of_b()
    report_gone(node, "b")
    (question, _) = node.sent(PreVoteRequest)

    node.core.connected("b", 2)
    node.hear("b", LeaderHeartbeat(1, 2, 0), epoch=2)

    assert node.core.leader == "b"
    assert node.hear("c", PreVote(1, question.round, True)) == []
    assert node.hear("c", PreVoteRequest(1, 7, 5, 1)) == [("c", PreVote(1, 7, False))]


def test_report_about_a_replaced_connection_is_ignored() -> None:
    node = follower_of_b()
    node.core.connected("b", 2)

    assert report_gone(node, "b") == []
    assert node.core.leader == "b"


def test_report_about_a_follower_is_ignored() -> None:
    node = follower_of_b()

    assert report_gone(node, "c") == []
    assert node.core.leader == "b"


def test_late_report_does_not_make_a_node_compete_with_the_one_that_it_yielded_to() -> None:
    node = follower_of_b()
    node.now += TIMES.election_min
    assert node.hear("c", PreVoteRequest(1, 7, 5, 1)) == [("c", PreVote(1, 7, True))]

    assert report_gone(node, "b") == []


# ---------------------------------------------------------------- no election


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("seed", SEEDS)
class TestNoElection:
    def test_after_a_reset_of_all_the_leaders_connections(self, size: int, seed: int) -> None:
        cluster, leader, _ = led_cluster(size, seed)
        cluster.isolate(leader.name)
        cluster.after(0.1, cluster.heal)

        assert_no_election_follows(cluster, leader)

    def test_while_a_firewall_rejects_a_minority(self, size: int, seed: int) -> None:
        cluster, leader, followers = led_cluster(size, seed)
        for follower in followers[: size // 2]:
            cluster.report_gone(follower, leader)
            cluster.disconnect(follower, leader)

        assert_no_election_follows(cluster, leader)

    def test_after_a_short_stall_of_the_leader(self, size: int, seed: int) -> None:
        cluster, leader, _ = led_cluster(size, seed)
        leader.is_paused = True
        cluster.run(0.35)
        leader.is_paused = False
        leader.poke()

        assert_no_election_follows(cluster, leader)

    def test_after_the_leaders_link_was_down_briefly(self, size: int, seed: int) -> None:
        cluster, leader, followers = led_cluster(size, seed)
        for follower in followers:
            cluster.cut |= {(leader.name, follower.name), (follower.name, leader.name)}
        cluster.after(0.1, cluster.heal)

        assert_no_election_follows(cluster, leader)

    def test_after_the_death_of_a_follower(self, size: int, seed: int) -> None:
        cluster, leader, (dead, *others) = led_cluster(size, seed)
        for node in (leader, *others):
            cluster.report_gone(node, dead)
        dead.crash()

        assert_no_election_follows(cluster, leader)
