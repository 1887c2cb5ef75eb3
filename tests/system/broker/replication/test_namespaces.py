"""Namespaces on a cluster of real brokers."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from lab.processes import wait_until
from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S
from tq import BrokerUnavailable, Client, NamespaceNotFound, TaskNotFound, TooManyConnections
from tq import messages as m
from tq.broker.offline.digests import digest_directory
from tq.broker.offline.verify import verify_directory

STOPS_MAX = 5


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    with ExitStack() as stack:
        yield start_cluster(tmp_path_factory.mktemp("cluster"), stack)


@pytest.fixture
def admin(brokers):
    with Client(brokers.addresses) as client:
        yield client


def test_unknown_namespace_is_refused_by_every_node(brokers):
    for name in brokers.processes:
        with (
            pytest.raises(NamespaceNotFound, match="'typo' does not exist"),
            Client(f"tq://{brokers.address(name)}/typo") as client,
        ):
            client.submit_task("echo", b"")


def test_follower_that_has_not_applied_the_creation_does_not_deny_it(brokers, admin):
    follower = brokers.followers()[0]
    brokers.processes[follower].send(signal.SIGSTOP)
    with Client(brokers.address(brokers.wait_for_leader())) as leader, ThreadPoolExecutor(1) as pool:
        try:
            leader.call(m.CreateNamespace("new"))
            client = Client(f"tq://{brokers.address(follower)}/new")
            selected = pool.submit(client.namespace)
        finally:
            brokers.processes[follower].send(signal.SIGCONT)
        with client:
            assert selected.result(DEADLINE_S) == "new"


def test_leader_without_a_quorum_does_not_deny_a_namespace(brokers):
    """Its successor may have created it, and a worker that is told otherwise exits."""
    leader, followers = brokers.wait_for_leader(), [brokers.processes[name] for name in brokers.followers()]
    with ExitStack() as stack:
        for follower in followers:
            follower.send(signal.SIGSTOP)
            stack.callback(follower.send, signal.SIGCONT)
        with (
            pytest.raises(BrokerUnavailable),
            Client(f"tq://{brokers.address(leader)}/later", timeout=1) as client,
        ):
            client.ping()


def test_connection_quota_applies_to_its_namespace_alone(brokers, admin):
    admin.call(m.CreateNamespace("small", m.NamespaceSettings(max_connections=1)))
    url = f"tq://{brokers.address(brokers.wait_for_leader())}/small"

    with Client(url, pool_size=1) as first, Client(url, timeout=1) as second:
        first.ping()
        with pytest.raises(TooManyConnections, match="'small' has reached its limit of 1 connections"):
            second.ping()
        admin.ping()


def test_deleting_a_namespace_ends_its_waits(brokers, admin):
    admin.call(m.CreateNamespace("doomed"))
    with Client(f"tq://{brokers.addresses}/doomed") as client, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.wait_for_result, client.submit_task("echo", b""), DEADLINE_S)

        admin.call(m.DeleteNamespace("doomed"))

        with pytest.raises(NamespaceNotFound, match="doomed"):
            waiting.result(DEADLINE_S)


def test_tasks_survive_a_failover_and_every_node_stores_the_same_rows(brokers, admin):
    """The last test, because it stops the cluster."""
    admin.call(m.CreateNamespace("shop"))
    with Client(f"tq://{brokers.addresses}/shop") as shop:
        before = shop.submit_task("echo", b"before")
        old = brokers.wait_for_leader()
        brokers.kill(old)
        after = shop.submit_task("echo", b"after")
        brokers.restart(old)
        assert [shop.get_task(each).status for each in (before, after)] == ["pending"] * 2
    with pytest.raises(TaskNotFound):
        admin.get_task(before)

    def is_applied_everywhere():
        return len({member["applied_index"] for member in brokers.members(old).values()}) == 1 or None

    # An idle leader saves its statistics, so the nodes may stop at different entries.
    for _ in range(STOPS_MAX):
        wait_until(is_applied_everywhere, DEADLINE_S, what=lambda: str(brokers.members(old)))
        for name in (*brokers.followers(), brokers.wait_for_leader()):
            assert brokers.processes[name].stop() == 0
        digests = [digest_directory(brokers.data_dir(name)) for name in brokers.processes]
        if len({each.index for each in digests}) == 1:
            break
        for name in list(brokers.processes):
            brokers.start(name)
        brokers.wait_for_leader()
    assert "ns_live" in digests[0].tables
    assert digests[0] == digests[1] == digests[2]
    tables = set()
    assert verify_directory(brokers.data_dir(old), lambda table, _: tables.add(table)).damage == ()
    assert "store/ns_payload" in tables
