"""Nodes that come and go, in virtual time."""

import pytest

from tests.unit.broker.replication.virtual_cluster import Node as RigNode
from tests.unit.broker.replication.virtual_cluster import VirtualCluster
from tq.broker.replication.raft.membership import Configuration, MemberSpec
from tq.errors import BadRequest, BrokerUnavailable, TqError


def configuration(voters: str, observers: str = "") -> Configuration:
    return Configuration.of(
        {name: f"{name}:1" for name in voters.split()}, {name: f"{name}:1" for name in observers.split()}
    )


def change(
    cluster: VirtualCluster, wanted: Configuration, node: RigNode | None = None
) -> list[int | TqError]:
    outcome: list[int | TqError] = []
    node = node or cluster.elect()
    node.core.change_members(wanted, outcome.append)
    node.poke()
    return outcome


def changed(cluster: VirtualCluster, wanted: Configuration) -> None:
    outcome = change(cluster, wanted)
    cluster.run_until(lambda: bool(outcome))
    assert isinstance(outcome[0], int), outcome


def test_new_node_learns_everything_as_an_observer_and_then_votes() -> None:
    cluster = VirtualCluster(3, spares=1)
    for number in range(20):
        cluster.commit(b"%d" % number)
    spare = cluster.nodes["n4"]
    assert spare.commands == []
    changed(cluster, configuration("n1 n2 n3", "n4"))
    cluster.settle()
    assert spare.core.status.role == "observer"
    changed(cluster, configuration("n1 n2 n3 n4"))
    cluster.settle()
    assert spare.core.configuration.voters == ("n1", "n2", "n3", "n4")
    leader = cluster.elect()
    down = [node for node in cluster.nodes.values() if node is not leader and node is not spare][:1]
    down[0].crash()
    cluster.commit(b"three of four")


def test_node_votes_only_after_it_was_an_observer_that_caught_up() -> None:
    cluster = VirtualCluster(3, spares=1)
    cluster.commit(b"x")
    assert isinstance(change(cluster, configuration("n1 n2 n3 n4"))[0], BadRequest)
    cluster.nodes["n4"].crash()
    changed(cluster, configuration("n1 n2 n3", "n4"))
    assert isinstance(change(cluster, configuration("n1 n2 n3 n4"))[0], BadRequest)


def test_configuration_survives_a_restart_of_all_nodes_and_the_trimming_of_its_entry() -> None:
    cluster = VirtualCluster(3, spares=1, trailing_entries=3)
    changed(cluster, configuration("n1 n2 n3", "n4"))
    cluster.settle()
    changed(cluster, configuration("n1 n2 n3 n4"))
    for number in range(30):
        cluster.commit(b"%d" % number)
    cluster.settle()
    for node in cluster.nodes.values():
        node.save()
    cluster.commit(b"takes the trimming with it")
    cluster.settle()
    cluster.run(0.3)
    assert all(node.journal.control_entries() == [] for node in cluster.nodes.values())
    for node in cluster.nodes.values():
        node.crash()
    for node in cluster.nodes.values():
        node.start()
        assert node.core.configuration == configuration("n1 n2 n3 n4")


def test_second_change_is_refused_until_the_first_is_committed() -> None:
    """With both, an isolated leader could shrink the cluster to itself (reproduction t3)."""
    cluster = VirtualCluster(3)
    leader = cluster.elect()
    cluster.commit(b"x")
    others = [name for name in cluster.nodes if name != leader.name]
    first = change(cluster, configuration(f"{leader.name} {others[0]}"), leader)
    cluster.isolate(leader.name)
    second = change(cluster, configuration(leader.name), leader)
    cluster.run_until(lambda: bool(second), 0.1)
    assert isinstance(second[0], BrokerUnavailable)
    cluster.run(3)
    assert not first or not isinstance(first[0], int)
    assert cluster.leader is not leader


def test_two_voters_cannot_be_changed_at_once_and_a_leader_does_not_remove_itself() -> None:
    cluster = VirtualCluster(5)
    cluster.commit(b"x")
    leader = cluster.elect()
    rest = " ".join(name for name in cluster.nodes if name != leader.name)
    assert isinstance(change(cluster, configuration("n1 n2 n3"))[0], BadRequest)
    assert isinstance(change(cluster, configuration(rest))[0], BadRequest)


@pytest.mark.parametrize("keeps_its_connections", [False, True])
def test_voter_is_not_removed_when_those_that_are_left_are_no_majority(keeps_its_connections: bool) -> None:
    cluster = VirtualCluster(3)
    cluster.commit(b"x")
    leader = cluster.elect()
    dead, alive = (name for name in cluster.nodes if name != leader.name)
    if keeps_its_connections:
        cluster.nodes[dead].is_paused = True
    else:
        cluster.nodes[dead].crash()
    cluster.run(1.0)
    refused = change(cluster, configuration(f"{leader.name} {dead}"), leader)
    assert isinstance(refused[0], BadRequest)
    assert "no majority" in refused[0].text
    changed(cluster, configuration(f"{leader.name} {alive}"))


def test_answer_that_waited_while_the_leader_hung_does_not_count() -> None:
    """Who gave it may be gone since."""
    cluster = VirtualCluster(3)
    cluster.commit(b"x")
    leader = cluster.elect()
    dead, _ = (name for name in cluster.nodes if name != leader.name)
    leader.core.propose(b"y", lambda _: None)
    leader.poke()
    leader.is_paused = True
    cluster.run(0.05)
    cluster.nodes[dead].is_paused = True
    cluster.run(1.0)
    leader.is_paused = False
    cluster.run(0.05)

    refused = change(cluster, configuration(f"{leader.name} {dead}"), leader)

    assert isinstance(refused[0], BadRequest)
    assert "no majority" in refused[0].text


def test_removed_node_does_not_disrupt_the_cluster() -> None:
    cluster = VirtualCluster(3)
    cluster.commit(b"x")
    leader = cluster.elect()
    gone = next(name for name in cluster.nodes if name != leader.name)
    stays = next(name for name in cluster.nodes if name not in (gone, leader.name))
    cluster.isolate(gone)
    changed(cluster, configuration(f"{leader.name} {stays}"))
    cluster.heal()
    term = leader.core.status.term
    cluster.run(10)
    assert (leader.core.is_leader, leader.core.status.term) == (True, term)
    cluster.commit(b"goes on")


@pytest.mark.parametrize("seed", range(8))
def test_change_that_yields_to_another_leader_is_undone(seed: int) -> None:
    cluster = VirtualCluster(3, seed=seed)
    leader = cluster.elect()
    cluster.commit(b"x")
    others = [name for name in cluster.nodes if name != leader.name]
    change(cluster, configuration(f"{leader.name} {others[0]}"), leader)
    cluster.isolate(leader.name)
    assert leader.core.configuration.voters != ("n1", "n2", "n3")
    cluster.run_until(
        lambda: any(node is not leader and node.core.is_leader for node in cluster.nodes.values())
    )
    new = next(node for node in cluster.nodes.values() if node is not leader and node.core.is_leader)
    cluster.commit_on(new, b"y")
    cluster.heal()
    cluster.settle()
    assert leader.core.configuration.voters == ("n1", "n2", "n3")


def test_what_a_node_acknowledged_on_another_disk_counts_no_more() -> None:
    """Otherwise a wiped node would be promoted as caught up."""
    cluster = VirtualCluster(3)
    for number in range(20):
        cluster.commit(b"%d" % number)
    leader = cluster.elect()
    wiped = next(name for name in cluster.nodes if name != leader.name)
    assert leader.core.status.match[wiped] > 0
    cluster.nodes[wiped].crash()
    known = leader.core.configuration.specs()
    known[wiped] = MemberSpec(f"{wiped}:1", votes=False, is_joining=True, disk="another/1")
    changed(cluster, Configuration.from_specs(known))
    assert leader.core.status.match[wiped] == 0
    assert not leader.core.has_caught_up(wiped)
    known[wiped] = known[wiped]._replace(votes=True, is_joining=False)
    assert isinstance(change(cluster, Configuration.from_specs(known))[0], BadRequest)
