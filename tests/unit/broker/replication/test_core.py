"""What a cluster of cores does, in virtual time."""

import pytest

from tests.unit.broker.replication.virtual_cluster import TIMES, VirtualCluster
from tq.errors import BrokerUnavailable, NotLeader, OutcomeUnknown


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_cluster_elects_a_leader_and_applies_everything_on_every_node_in_order(size: int) -> None:
    cluster = VirtualCluster(size)
    entries = [b"entry %d" % number for number in range(20)]
    indexes = [cluster.commit(data) for data in entries]
    cluster.settle()
    assert indexes == sorted(set(indexes))
    for node in cluster.nodes.values():
        assert node.commands == list(zip(indexes, entries, strict=True))


def test_same_seed_gives_the_same_run_to_the_byte() -> None:
    def run() -> list[object]:
        cluster = VirtualCluster(3, seed=7)
        for number in range(5):
            cluster.commit(b"%d" % number)
        cluster.elect().crash()
        cluster.commit(b"after")
        return list(cluster.sent)

    assert run() == run()


def test_proposing_node_is_given_the_very_object_it_proposed() -> None:
    cluster = VirtualCluster(3)
    data = bytes(bytearray(b"mine"))
    leader = cluster.elect()
    cluster.commit(data)
    assert leader.commands[-1][1] is data


@pytest.mark.parametrize("size", [3, 5])
def test_no_acknowledged_entry_is_lost_when_leaders_crash_again_and_again(size: int) -> None:
    cluster = VirtualCluster(size, seed=3)
    acknowledged = []
    for number in range(12):
        acknowledged.append((cluster.commit(b"entry %d" % number), b"entry %d" % number))
        leader = cluster.elect()
        leader.crash()
        cluster.commit(b"between %d" % number)
        leader.start()
    cluster.settle()
    for node in cluster.nodes.values():
        assert [pair for pair in node.commands if pair[1].startswith(b"entry")] == acknowledged


def test_crash_of_all_nodes_loses_nothing_that_was_acknowledged() -> None:
    cluster = VirtualCluster(3)
    indexes = [cluster.commit(b"%d" % number) for number in range(10)]
    for node in cluster.nodes.values():
        node.crash()
    for node in cluster.nodes.values():
        node.start()
    cluster.commit(b"later")
    cluster.settle()
    assert [index for index, _ in cluster.nodes["n1"].commands][:10] == indexes


def test_nothing_is_acknowledged_without_a_majority_and_the_outcome_is_unknown_in_time() -> None:
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    cluster.isolate(leader.name)
    outcome = cluster.propose(b"alone", leader)
    begun = cluster.now
    cluster.run_until(lambda: bool(outcome))
    assert isinstance(outcome[0], OutcomeUnknown)
    assert cluster.now - begun <= TIMES.proposal


def test_entry_of_a_cut_off_leader_that_gave_way_is_reported_as_not_applied() -> None:
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    cluster.commit(b"before")
    cluster.isolate(leader.name)
    outcome = cluster.propose(b"lost", leader)
    cluster.run_until(
        lambda: any(each is not leader and each.core.is_leader for each in cluster.nodes.values()), 3
    )
    cluster.heal()
    cluster.run_until(lambda: bool(outcome))
    assert isinstance(outcome[0], BrokerUnavailable)
    cluster.commit(b"after")
    cluster.settle()
    assert b"lost" not in [data for _, data in leader.commands]


def test_followers_refuse_proposals_and_name_the_leader() -> None:
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    cluster.commit(b"x")
    cluster.run(0.3)
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    outcome = cluster.propose(b"no", follower)
    refusal = outcome[0]
    assert isinstance(refusal, NotLeader)
    assert refusal.leader == leader.name


def test_repeatedly_partitioned_follower_does_not_depose_the_leader() -> None:
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    victim = next(name for name in cluster.nodes if name != leader.name)
    term = leader.core.status.term
    for _ in range(6):
        cluster.isolate(victim)
        cluster.run(2.0)
        cluster.heal()
        cluster.run(1.0)
        cluster.commit(b"still here")
    assert (leader.core.status.term, leader.core.is_leader) == (term, True)


def test_leader_that_hears_no_majority_steps_down_within_the_longest_timeout() -> None:
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    cluster.isolate(leader.name)
    cluster.run(TIMES.election_max + 2 * TIMES.heartbeat)
    assert not leader.core.is_leader


def test_paused_leader_is_replaced_and_follows_when_it_wakes() -> None:
    cluster = VirtualCluster(3)
    old = cluster.elect()
    old.is_paused = True
    cluster.run_until(
        lambda: (
            cluster.leader is not old and cluster.leader is not None and cluster.leader.core.status.term > 1
        )
    )
    cluster.run_until(lambda: any(n is not old and n.core.is_leader for n in cluster.nodes.values()))
    new = next(n for n in cluster.nodes.values() if n is not old and n.core.is_leader)
    cluster.propose(b"under the new one", new)
    cluster.run(0.5)
    old.is_paused = False
    old.poke()
    cluster.settle()
    assert not old.core.is_leader
    assert b"under the new one" in [data for _, data in old.commands]


def test_divergent_tail_of_hundreds_of_entries_yields_at_once() -> None:
    cluster = VirtualCluster(3)
    old = cluster.elect()
    cluster.commit(b"common")
    cluster.isolate(old.name)
    for number in range(60):
        cluster.propose(b"divergent %d" % number, old)
    cluster.run_until(lambda: any(n is not old and n.core.is_leader for n in cluster.nodes.values()))
    new = next(n for n in cluster.nodes.values() if n is not old and n.core.is_leader)
    for number in range(60):
        outcome = cluster.propose(b"new %d" % number, new)
        cluster.run_until(lambda: bool(outcome))  # noqa: B023
    cluster.heal()
    begun = cluster.now
    cluster.run_until(lambda: old.applied == new.applied)
    assert cluster.now - begun < 0.2
    cluster.settle()


def test_vote_and_acknowledgement_leave_only_after_the_sync_that_covers_them() -> None:
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    cluster.run(0.3)
    for node in cluster.nodes.values():
        if node is not leader:
            node.sync_seconds = 0.4
    outcome = cluster.propose(b"slow", leader)
    cluster.run(0.39)
    assert not outcome
    cluster.run_until(lambda: bool(outcome), 0.1)


def test_read_index_waits_for_a_majority_and_is_refused_by_a_leader_that_was_replaced() -> None:
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    index = cluster.commit(b"seen")
    answers: list[object] = []
    leader.core.read_index(answers.append)
    leader.poke()
    assert not answers
    cluster.run_until(lambda: bool(answers), 0.05)
    assert answers == [index]
    cluster.isolate(leader.name)
    answers.clear()
    leader.core.read_index(answers.append)
    leader.poke()
    cluster.run(3)
    assert isinstance(answers[0], BrokerUnavailable)


def test_transfer_moves_the_leadership_without_an_election_timeout() -> None:
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    cluster.commit(b"x")
    target = next(name for name in cluster.nodes if name != leader.name)
    answers: list[object] = []
    leader.core.transfer(target, answers.append)
    leader.poke()
    begun = cluster.now
    cluster.run_until(lambda: cluster.nodes[target].core.is_leader, 1)
    assert cluster.now - begun < 0.1
    cluster.run_until(lambda: bool(answers), 1)
    assert isinstance(answers[0], int)
    cluster.commit(b"goes on")


def test_clients_are_not_redirected_to_a_long_silent_leader() -> None:
    """An isolated node wins no pre-vote, so it keeps its term and that term's leader."""
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    cluster.commit(b"x")
    cluster.settle()
    alone = next(node for node in cluster.nodes.values() if node is not leader)
    assert alone.core.leader == leader.name
    cluster.isolate(alone.name)
    cluster.run(5)
    assert (alone.core.leader, alone.core.status.leader) == ("", "")
    cluster.heal()
    cluster.run(1)
    assert alone.core.leader == leader.name
