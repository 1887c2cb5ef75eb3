"""A repeated --broker-addr keeps every address, and the last flag overrides the earlier ones."""

import subprocess
import sys

import pytest

from tests.integration.client.fake_broker import FakeBroker
from tests.support.admin import UNREACHABLE_ADDRESS, Admin
from tq import Client
from tq.client import clusters
from tq.client.clusters import mixed_clusters_warning
from tq.errors import PermissionDenied
from tq.messages import Cluster, Member
from tq.model.parsing import parse_addresses
from tq.testing.memory_broker import MemoryBroker

WARNING = "--broker-addr names different clusters"


@pytest.fixture(autouse=True)
def _patient_probes(monkeypatch):
    monkeypatch.setattr(clusters, "PROBE_SECONDS", 60)


@pytest.fixture
def brokers():
    with MemoryBroker() as first, MemoryBroker() as second:
        yield first.address, second.address


def task_count(address):
    with Client(address) as client:
        return client.list_tasks().total


def submit(alias, override):
    done = Admin().run("--broker-addr", alias, "submit", "--type", "t", "--broker-addr", override)
    assert done.exit_code == 0, done.errors
    return done.errors


def test_the_last_flag_gets_the_task_and_another_cluster_is_reported(brokers):
    alias, override = brokers

    assert f"{WARNING}: {override} is tried first, and {alias} is used" in submit(alias, override)
    assert (task_count(alias), task_count(override)) == (0, 1)


def test_an_earlier_flag_is_used_with_a_warning_if_the_last_is_unreachable(brokers):
    assert f"does not answer, so {brokers[0]} may be used" in submit(brokers[0], UNREACHABLE_ADDRESS)
    assert task_count(brokers[0]) == 1


def test_two_names_of_one_broker_are_not_reported(brokers):
    assert WARNING not in submit(brokers[0], brokers[0].replace("127.0.0.1", "localhost"))


def test_a_worker_also_prefers_the_last_flag_and_warns(brokers):
    alias, override = brokers
    script = "import tq.client.clusters as c, tq.worker.main as w; c.PROBE_SECONDS = 60; exit(w.main())"
    command = [sys.executable, "-c", script, "--check", "--broker-addr", alias, "--broker-addr", override]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout

    assert WARNING in output and f"{override} accepts this worker" in output


def cluster(*hosts):
    members = (Member(f"node{n}", f"{host}:7379", "follower", 1, 1, 1) for n, host in enumerate(hosts))
    return Cluster(tuple(members), "node0")


@pytest.mark.parametrize(
    ("other", "is_reported"),
    [
        (cluster("a", "b", "c"), False),
        (cluster("a", "b", "c", "joining"), False),
        (cluster("x", "y", "z"), True),
        (PermissionDenied("the key lacks read_tasks"), False),
    ],
)
def test_nodes_are_of_one_cluster_if_they_share_a_member(other, is_reported):
    with (
        FakeBroker(script=lambda _: cluster("a", "b", "c")) as one,
        FakeBroker(script=lambda _: other) as two,
    ):
        assert (
            bool(mixed_clusters_warning(parse_addresses([one.address, two.address]), "", None)) == is_reported
        )
