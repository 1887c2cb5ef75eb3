"""How a node that is too far behind is brought up again, in virtual time."""

import pytest

from tests.unit.broker.replication.virtual_cluster import Node, VirtualCluster
from tq.broker.replication.raft import snapshot_transfer
from tq.broker.replication.raft.messages import SnapshotAck, SnapshotChunk


def leave_behind(cluster: VirtualCluster, entries: int = 60) -> Node:
    """Cut a follower off, commit, and let the others forget what it lacks."""
    leader = cluster.elect()
    cluster.commit(b"first")
    cluster.run(0.3)
    lagging = next(node for node in cluster.nodes.values() if node is not leader)
    lagging.save()
    cluster.isolate(lagging.name)
    for number in range(entries):
        cluster.commit(b"entry %d" % number)
    cluster.run(0.3)
    for node in cluster.nodes.values():
        if node is not lagging:
            node.save()
    cluster.run(0.3)
    assert leader.journal.base.index > lagging.journal.last.index
    return lagging


def test_node_behind_the_log_is_caught_up_by_a_snapshot_and_continues_from_the_log() -> None:
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    cluster.heal()
    cluster.run_until(lambda: lagging.installed is not None)
    cluster.commit(b"after")
    cluster.settle()
    assert lagging.commands[-1][1] == b"after"
    assert not any(isinstance(m, SnapshotChunk) and target != lagging.name for _, target, m in cluster.sent)


def test_transfer_continues_where_the_connection_was_cut() -> None:
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    cluster.heal()
    cluster.run_until(
        lambda: any(
            isinstance(m, SnapshotAck) and m.offset >= 300 and source == lagging.name
            for source, _, m in cluster.sent
        )
    )
    cluster.isolate(lagging.name)
    cluster.sent.clear()
    cluster.run(0.1)
    cluster.heal()
    cluster.run_until(lambda: lagging.installed is not None)
    offsets = [m.offset for _, _, m in cluster.sent if isinstance(m, SnapshotChunk) and m.data]
    assert offsets
    assert min(offsets) >= 300
    cluster.settle()


def test_snapshot_that_does_not_match_its_digest_changes_nothing_and_is_sent_again() -> None:
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    before = list(lagging.commands)
    lagging.snapshots.spoil = True
    lagging.snapshots.delay = 0.01
    cluster.heal()
    cluster.run_until(lambda: not lagging.snapshots.spoil)
    assert lagging.commands == before
    cluster.run_until(lambda: lagging.installed is not None)
    cluster.settle()


def test_corrupt_snapshot_is_not_sent_for_ever_but_made_anew() -> None:
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    leader = cluster.elect()
    leader.snapshots.make()
    made = leader.snapshots.newest()
    assert made is not None
    contents = leader.snapshots.contents
    contents[made] = contents[made][:-1] + bytes([contents[made][-1] ^ 1])
    cluster.heal()
    cluster.run_until(lambda: lagging.installed is not None)
    cluster.commit(b"after")
    cluster.settle()


def test_node_without_space_for_a_snapshot_continues_and_is_given_one_when_there_is() -> None:
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    lagging.snapshots.has_space = False
    before = list(lagging.commands)
    cluster.heal()
    for number in range(20):
        cluster.commit(b"meanwhile %d" % number)
        cluster.run(0.1)
    assert (lagging.commands, lagging.installed) == (before, None)
    leader = cluster.elect()
    leader.save()
    assert leader.journal.base.index > len(before) + 5, "the log is not kept for it"
    lagging.snapshots.has_space = True
    cluster.run_until(lambda: lagging.installed is not None)
    cluster.settle()


@pytest.mark.parametrize("is_reset_synced", [False, True])
def test_crash_around_an_installation_leaves_a_node_that_comes_up_and_agrees(is_reset_synced: bool) -> None:
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    lagging.snapshots.delay = 0.01
    if not is_reset_synced:
        lagging.sync_seconds = 0.2
    cluster.heal()
    cluster.run_until(lambda: lagging.installed is not None)
    if is_reset_synced:
        cluster.run(0.05)
    lagging.crash()
    lagging.sync_seconds = 0.0005
    lagging.start()
    cluster.commit(b"after")
    cluster.settle()
    assert lagging.commands[-1][1] == b"after"


def test_deposed_leader_with_a_divergent_tail_does_not_acknowledge_it_when_a_snapshot_begins() -> None:
    """The library applied and acknowledged them on the first piece (reproduction t22)."""
    cluster = VirtualCluster(3, trailing_entries=5)
    old = cluster.elect()
    cluster.commit(b"common")
    cluster.isolate(old.name)
    outcomes = [cluster.propose(b"divergent %d" % number, old) for number in range(5)]
    cluster.run_until(lambda: any(n is not old and n.core.is_leader for n in cluster.nodes.values()))
    new = next(n for n in cluster.nodes.values() if n is not old and n.core.is_leader)
    for number in range(60):
        cluster.commit_on(new, b"new %d" % number)
    cluster.run(0.3)
    for node in cluster.nodes.values():
        if node is not old:
            node.save()
    cluster.run(0.2)
    cluster.heal()
    cluster.run_until(lambda: old.applied == new.applied)
    cluster.settle()
    assert all(outcome and not isinstance(outcome[0], int) for outcome in outcomes)
    assert not any(data.startswith(b"divergent") for _, data in old.commands)


def test_snapshot_that_takes_longer_to_make_than_the_kept_log_lasts_is_the_only_one() -> None:
    """Each was out of date when it was ready, and the node stayed behind for ever."""
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    leader = cluster.elect()
    leader.snapshots.digest_seconds = 1.0
    cluster.heal()
    while lagging.installed is None and leader.snapshots.made < 3:
        write_more(cluster, 20)
    assert leader.snapshots.made == 1
    cluster.settle()


@pytest.mark.parametrize("dies_next", [False, True])
def test_log_is_trimmed_again_once_the_node_has_caught_up(dies_next: bool) -> None:
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    cluster.heal()
    cluster.run_until(lambda: lagging.installed is not None)
    lagging.crash()
    lagging.start()
    cluster.settle()
    if dies_next:
        cluster.run(0.3)  # the leader hears from it
        lagging.crash()
    write_more(cluster, 100)
    leader = cluster.elect()
    assert leader.journal.last.index - leader.journal.base.index < 20


def test_log_is_not_kept_for_ever_for_a_node_that_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "KEPT_SECONDS", 5.0)
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    cluster.heal()
    leader = cluster.elect()
    cluster.run_until(lambda: leader.snapshots.reads > 2)
    lagging.crash()
    write_more(cluster, 100)
    assert leader.journal.last.index - leader.journal.base.index >= 100
    cluster.run(6.0)
    write_more(cluster, 100)
    assert leader.journal.last.index - leader.journal.base.index < 20


def write_more(cluster: VirtualCluster, entries: int) -> None:
    """Commit so many, and let every running node forget what it can."""
    for number in range(entries):
        cluster.commit(b"more %d" % number)
    for node in cluster.nodes.values():
        if not node.is_down:
            node.save()
    cluster.run(0.1)


def test_log_is_not_trimmed_behind_a_snapshot_that_is_on_its_way() -> None:
    cluster = VirtualCluster(3, trailing_entries=5)
    lagging = leave_behind(cluster)
    cluster.heal()
    leader = cluster.elect()
    cluster.run_until(lambda: leader.snapshots.reads > 0)
    info = leader.snapshots.newest()
    assert info is not None
    for number in range(10):
        cluster.commit_on(leader, b"more %d" % number)
        leader.save()
        if lagging.installed is None:
            assert leader.journal.base.index <= info.entry_id.index
    cluster.run_until(lambda: lagging.installed is not None)
    assert lagging.installed == info.entry_id
    cluster.settle()
