"""With one small entry at a time, spare followers get entries in batches, and followers apply in batches."""

import pytest

from tests.unit.broker.replication.single_core import SingleCore
from tests.unit.broker.replication.virtual_cluster import DELAY, SYNC, VirtualCluster
from tq.broker.replication.raft.inbound import APPLY_SECONDS, SMALL_APPEND_BYTES_MAX
from tq.broker.replication.raft.messages import APPEND_BYTES_MAX, Append, LeaderHeartbeat
from tq.broker.replication.raft.replicator import SPARE_SECONDS

ROUND_TRIP = 2 * DELAY + SYNC + 1e-6
ENTRIES = 200


def busy_cluster(size=3, seed=1, entry=b"small", entries=ENTRIES):
    """Return the cluster, its leader, and the followers by the number of appends that they were sent."""
    cluster = VirtualCluster(size, seed=seed)
    leader = cluster.elect()
    cluster.sent.clear()
    for _ in range(entries):
        cluster.commit_on(leader, entry)
    followers = [node for node in cluster.nodes.values() if node is not leader]
    return cluster, leader, sorted(followers, key=lambda node: appends_to(cluster, node))


def appends_to(cluster, node):
    return sum(target == node.name and isinstance(message, Append) for _, target, message in cluster.sent)


def seconds_to_commit(cluster, leader):
    began = cluster.now
    cluster.commit_on(leader, b"timed")
    return cluster.now - began


def pause_spare_anew(cluster, leader, spare):
    """Commit until the spare follower's ack has arrived."""
    before = leader.core.status.match[spare.name]
    while leader.core.status.match[spare.name] == before:
        cluster.commit_on(leader, b"small")


@pytest.mark.parametrize("size", [3, 5])
def test_only_the_followers_that_the_quorum_needs_get_each_entry_at_once(size):
    cluster, leader, followers = busy_cluster(size)

    counts = [appends_to(cluster, node) for node in followers]

    assert max(counts[: size // 2]) < ENTRIES / 5
    assert min(counts[size // 2 :]) >= ENTRIES - 10
    assert max(seconds_to_commit(cluster, leader) for _ in range(50)) <= ROUND_TRIP


def test_a_spare_follower_gets_the_last_entries_without_further_writes():
    cluster, leader, (spare, _) = busy_cluster()

    cluster.run(SPARE_SECONDS + 2 * ROUND_TRIP)

    assert spare.journal.durable == leader.journal.last


def test_a_stalled_follower_delays_one_commit_and_then_the_spare_one_takes_over():
    cluster, leader, (spare, needed) = busy_cluster()
    pause_spare_anew(cluster, leader, spare)

    needed.sync_seconds = 10.0

    assert ROUND_TRIP < seconds_to_commit(cluster, leader) <= SPARE_SECONDS + ROUND_TRIP
    assert max(seconds_to_commit(cluster, leader) for _ in range(50)) <= ROUND_TRIP


def test_a_disconnection_ends_the_pause_of_the_spare_follower():
    cluster, leader, (spare, needed) = busy_cluster()
    pause_spare_anew(cluster, leader, spare)

    needed.crash()

    assert seconds_to_commit(cluster, leader) <= 2 * ROUND_TRIP  # the first brings the gathered entries


def test_a_follower_that_one_append_cannot_bring_up_to_date_is_not_paused():
    cluster, leader, (spare, _) = busy_cluster(entry=bytes(APPEND_BYTES_MAX), entries=40)

    assert leader.journal.last.index - spare.journal.last.index <= 2 * SPARE_SECONDS / ROUND_TRIP
    cluster.run(3 * SPARE_SECONDS)
    assert spare.journal.durable == leader.journal.last


@pytest.mark.parametrize("seed", range(1, 13))
def test_a_shorter_log_does_not_delay_the_election(seed):
    cluster, leader, (spare, needed) = busy_cluster(seed=seed, entries=20)
    while spare.journal.last == needed.journal.last:
        cluster.commit_on(leader, b"small")
    leader.crash()
    first_timeout = min(spare.core.next_due, needed.core.next_due)

    assert cluster.elect() is needed
    assert cluster.now <= first_timeout + SPARE_SECONDS


def test_followers_apply_small_entries_together_and_within_a_bound():
    node = SingleCore()
    for previous in range(5):
        node.append(previous, [(1, b"%d" % previous)], term=1, commit=previous)
    assert node.committed == [b"0"]

    node.now += APPLY_SECONDS
    node.append(5, [(1, b"5")], term=1, commit=5)
    node.append(6, [(1, b"6")], term=1, commit=6)
    assert len(node.committed) == 5

    node.hear("b", LeaderHeartbeat(1, 8, 7))
    assert len(node.committed) == 7


def test_followers_apply_at_once_under_load():
    node = SingleCore()
    for previous in range(5):
        node.append(previous, [(1, b"x" * (SMALL_APPEND_BYTES_MAX + 1))], term=1, commit=previous)
        assert len(node.committed) == previous
