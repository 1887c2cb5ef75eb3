"""A node whose disk filled is named in health, and resyncs by itself once the cluster's data fits."""

import os
from contextlib import ExitStack

import pytest

from lab.processes import program
from lab.small_disk import small_disk
from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.broker.storage.data_dir import read_marker

MIB = 1024**2
DISK_MIB = 300


class Cluster:
    """Three nodes, of which n3 has a small disk."""

    def __init__(self, directory, stack):
        disk = self.disk = stack.enter_context(small_disk(directory / "small", DISK_MIB * MIB))
        self.brokers = start_cluster(
            directory,
            stack,
            data_dir=lambda name: disk.path if name == "n3" else directory / name / "data",
            command=lambda name: (*(disk.enter if name == "n3" else ()), program("tq-broker")),
            # n3's default. With a larger reserve, a leader that needs n3 for its quorum rejects new work.
            persistence={"disk_reserve_bytes": DISK_MIB * MIB // 3},
        )
        self.client = stack.enter_context(Client(self.brokers.addresses, timeout=DEADLINE_S))
        self.kept = self.client.submit_task("kept", b"payload", queue="kept")

    def submit(self, count):
        for _ in range(count):
            self.client.submit_task("large", os.urandom(MIB))

    def problems(self, name):
        return " ".join(self.brokers.ask(name, "GET", "/health")[1]["problems"])

    def wait_until_caught_up(self):
        def has_caught_up():
            member = self.brokers.members("n1")["n3"]
            return member["role"] in ("leader", "follower") and not member["lag"]

        wait_until(has_caught_up, every=0.1, what=self.brokers.processes["n3"].log_tail)

    def assert_named_and_not_discarded(self):
        for name in self.brokers.names:
            wait_until(lambda name=name: "node n3 cannot catch up" in self.problems(name), every=0.1)
        assert "add disk space" in self.brokers.processes["n3"].wait_for_event("disk_too_full")["message"]
        assert read_marker(self.disk.outside).disk_generation == 1

    def count_as_own_data(self, filler):
        filler.rename(self.disk.outside / "snapshots" / "filler")

    def assert_rejoins(self):
        self.brokers.processes["n3"].wait_for_event("data_discarded", DEADLINE_S)
        self.wait_until_caught_up()
        wait_until(lambda: "n3" not in self.problems("n1"), every=0.1)
        assert read_marker(self.disk.outside).disk_generation == 2
        self.brokers.kill("n1")
        assert self.client.get_task(self.kept, with_payload=True).payload == b"payload"
        self.client.submit_task("needs the vote of n3")


@pytest.fixture
def cluster(tmp_path):
    with ExitStack() as stack:
        yield Cluster(tmp_path, stack)


@pytest.mark.timeout(600)
def test_a_node_without_room_for_a_snapshot_rejoins_after_a_purge(cluster):
    cluster.submit(80)
    cluster.wait_until_caught_up()
    cluster.brokers.kill("n3")
    cluster.submit(DISK_MIB - 80)
    cluster.brokers.restart("n3")
    cluster.assert_named_and_not_discarded()

    # Wherever it stopped, it now has too little room beside its own data, and enough in place of it.
    cluster.count_as_own_data(cluster.disk.fill(leave_bytes=40 * MIB))
    cluster.client.purge("pending", queue="default")
    cluster.assert_rejoins()


def leave_behind_without_room(cluster):
    """Return the file that fills the disk."""
    brokers, disk = cluster.brokers, cluster.disk
    cluster.wait_until_caught_up()
    brokers.kill("n3")
    cluster.client.submit_task("large", os.urandom(8 * MIB))
    # The follower may win the next election. This tells it that the large entry is committed.
    cluster.client.submit_task("small")
    brokers.pause("n1", "n2")
    brokers.restart("n3")
    filler = disk.fill(leave_bytes=20 * MIB)
    brokers.resume("n1", "n2")
    cluster.assert_named_and_not_discarded()
    return filler


def test_a_node_without_room_for_the_log_stays_up_and_rejoins_once_the_data_fits(cluster):
    cluster.count_as_own_data(leave_behind_without_room(cluster))
    cluster.assert_rejoins()


def test_a_node_that_gets_room_for_the_log_keeps_its_data(cluster):
    leave_behind_without_room(cluster).unlink()

    cluster.wait_until_caught_up()

    assert read_marker(cluster.disk.outside).disk_generation == 1
