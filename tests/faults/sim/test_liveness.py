"""A surviving majority must elect a leader."""

from asyncio.events import _set_running_loop
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from tests.sim.cluster import Cluster
from tests.sim.hardened import HARDENED
from tests.sim.library import taken_over
from tests.sim.node import SimNode
from tests.sim.run import EPOCH_SECONDS
from tests.sim.schedule import Options
from tests.sim.workload import Workload
from tests.sim.world import World

TIMEOUT_SECONDS = 15.0


@contextmanager
def running(seed: int, nodes: int, *, batch_bytes: int = 65_536) -> Iterator[Cluster]:
    world = World(seed)
    options = Options(nodes=nodes, rate=5.0, workers=1, batch_bytes=batch_bytes, compact_entries=5_000)
    with taken_over(lambda: EPOCH_SECONDS + world.now, world.stream("library")), HARDENED.during(options):
        cluster = Cluster(world, HARDENED, options)
        workload = Workload(world, cluster.nodes, options, cluster.invariants)
        try:
            cluster.start()
            workload.start()
            yield cluster
            assert not cluster.invariants.violations
        finally:
            cluster.close()
            _set_running_loop(None)


def wait(cluster: Cluster, condition: Callable[[], bool]) -> None:
    world = cluster.world
    world.run_until(world.now + TIMEOUT_SECONDS, unless=condition)
    assert condition(), f"not within {TIMEOUT_SECONDS} s"


def cut_off(cluster: Cluster, node: SimNode) -> None:
    others = [name for name in cluster.names if name != node.name]
    cluster.network.cut([way for name in others for way in ((node.name, name), (name, node.name))], 1e6)


def is_certain(witness: SimNode, node: SimNode, *, votes: bool) -> bool:
    """Whether, by what a witness knows to be committed, a node votes, or does not."""
    raft = witness.raft
    if raft is None:
        return False
    return all((node.name in voters) == votes for voters in raft.members_since(raft.commit_index))


@pytest.mark.parametrize("seed", [1, 2])
def test_rebuilt_node_that_alone_holds_everything_is_elected_by_one_that_was_down_meanwhile(
    seed: int,
) -> None:
    """The returning node knows it only by its old disk."""
    with running(seed, nodes=5) as cluster:
        wait(cluster, lambda: cluster.leader is not None)
        leader = cluster.leader
        assert leader is not None
        rebuilt, isolated, late, lost = (node for node in cluster.nodes if node is not leader)
        cut_off(cluster, isolated)
        rebuilt.lose_disk()
        rebuilt.start()
        wait(cluster, lambda: leader.raft is not None and leader.raft.is_whole(rebuilt.name, rebuilt.disk_id))
        cluster.world.run_until(cluster.world.now + 1)
        cut_off(cluster, late)
        cluster.world.run_until(cluster.world.now + 1)
        for node in (leader, lost):
            node.kill()
        cluster.network.heal()

        wait(cluster, lambda: cluster.leader is rebuilt)


@pytest.mark.parametrize("seed", [1, 2])
def test_rebuilt_node_is_elected_when_the_one_that_knows_its_disk_has_not_heard_that_it_votes_again(
    seed: int,
) -> None:
    """That one vouched only for those that vote: three of five were up, and nobody led."""
    with running(seed, nodes=5) as cluster:
        wait(cluster, lambda: cluster.leader is not None)
        leader = cluster.leader
        assert leader is not None
        rebuilt, isolated, late, lost = (node for node in cluster.nodes if node is not leader)
        cut_off(cluster, isolated)
        rebuilt.lose_disk()
        rebuilt.start()
        wait(cluster, lambda: is_certain(late, rebuilt, votes=False))
        cut_off(cluster, late)
        wait(cluster, lambda: leader.raft is not None and leader.raft.is_whole(rebuilt.name, rebuilt.disk_id))
        for node in (leader, lost):
            node.kill()
        cluster.network.heal()

        wait(cluster, lambda: cluster.leader is rebuilt)


@pytest.mark.parametrize("seed", [2, 6])
def test_added_node_that_has_not_read_who_was_rebuilt_before_elects_the_one_that_holds_everything(
    seed: int,
) -> None:
    """It is already a voter but lacks the entries that record the candidate's disk."""
    with running(seed, nodes=3, batch_bytes=1_000) as cluster:
        wait(cluster, lambda: cluster.leader is not None)
        leader = cluster.leader
        assert leader is not None
        rebuilt, added = (node for node in cluster.nodes if node is not leader)
        cluster.world.run_until(cluster.world.now + 1)
        leader.ask(lambda raft: raft.remove(added.name))
        wait(cluster, lambda: is_certain(leader, added, votes=False))
        cluster.world.run_until(cluster.world.now + 2)
        for node in (added, rebuilt):
            node.lose_disk()
        rebuilt.start()
        wait(cluster, lambda: is_certain(leader, rebuilt, votes=False))
        wait(cluster, lambda: leader.raft is not None and leader.raft.is_whole(rebuilt.name, rebuilt.disk_id))
        cluster.network.slow([(leader.name, added.name), (added.name, leader.name)], 1e6, 8.0)
        added.start()
        cluster.take_in(added)
        wait(cluster, lambda: is_certain(leader, added, votes=True))
        wait(cluster, lambda: added.raft is not None and added.raft.members == {leader.name, rebuilt.name})
        leader.kill()

        wait(cluster, lambda: cluster.leader is rebuilt)
