"""Clients and workers behind a real HAProxy, while packets to the nodes' advertised addresses are dropped."""

import asyncio
import socket
from contextlib import ExitStack

import pytest

from lab.processes import Process, program, start_worker
from lab.proxies import SNIPPETS, WITHOUT_LEADER_CHECK, hidden_cluster
from tests.support.admin import Admin
from tests.support.brokers import ELECTION_MS
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tests.system.integrations.celery.shop import make_app
from tq import AsyncClient, Client
from tq.errors import BrokerUnavailable

SHOP = "tests.system.integrations.celery.shop"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with hidden_cluster(tmp_path_factory.mktemp("hidden"), ELECTION_MS) as found:
        yield found


def test_advertised_addresses_drop_packets(cluster):
    brokers, network = cluster
    node = network.address_of(brokers.wait_for_leader())
    with pytest.raises(TimeoutError):
        socket.create_connection((node.advertised_host, node.tcp_port), timeout=0.2)


@pytest.mark.parametrize(
    ("edits", "fault"), [(None, "pause"), (WITHOUT_LEADER_CHECK, "kill")], ids=["as shipped", "round robin"]
)
def test_clients_and_workers_follow_a_failover(cluster, tmp_path, edits, fault):
    brokers, network = cluster
    with ExitStack() as stack:
        proxy = stack.enter_context(network.haproxy(edits))
        worker = stack.enter_context(start_worker(tmp_path, proxy.address, name="behind"))
        command = [program("celery"), "-A", SHOP, "worker", "-P", "solo", "--without-mingle"]
        env = {"SHOP_URL": proxy.url, "SHOP_QUEUE": "proxied"}
        stack.enter_context(Process(command, log_path=tmp_path / "celery.log", env=env, directory=ROOT))
        shop = stack.enter_context(make_app(proxy.url, "proxied"))
        client = stack.enter_context(Client(proxy.address, timeout=DEADLINE_S))
        runner = stack.enter_context(asyncio.Runner())
        async_client = AsyncClient(proxy.address, timeout=DEADLINE_S)
        stack.callback(lambda: runner.run(async_client.close()))

        async def echo(payload):
            return await async_client.wait_for_result(
                await async_client.submit_task("echo", payload), DEADLINE_S
            )

        def run_tasks(payload):
            assert client.wait_for_result(client.submit_task("echo", payload), DEADLINE_S) == payload
            assert runner.run(echo(payload)) == payload
            assert shop.tasks["add"].delay(len(payload), 1).get(DEADLINE_S) == len(payload) + 1

        run_tasks(b"before")
        old = brokers.wait_for_leader()
        getattr(brokers, fault)(old)
        run_tasks(b"after")
        worker.wait_for_event("reconnected")

        brokers.kill(old)
        brokers.start(old)
        assert Admin(proxy.address).run("cluster-status", "--wait").exit_code == 0


def test_a_route_to_followers_only_is_named(cluster, tmp_path):
    brokers, network = cluster
    leader = brokers.wait_for_leader()
    follower = network.tcp(next(name for name in brokers.names if name != leader))
    cause = f"the leader's address {brokers.address(leader)} cannot be reached from here"

    with start_worker(tmp_path, follower, name="pinned") as worker:
        with Client(follower, timeout=3) as client, pytest.raises(BrokerUnavailable, match=cause):
            client.submit_task("echo")
        assert cause in worker.wait_for_event("unreachable")["message"]


@pytest.mark.parametrize("name", ["haproxy.cfg", "nginx.conf"])
def test_the_manual_shows_the_shipped_file(name):
    assert (SNIPPETS / name).read_text() in (ROOT / "docs/operations/proxies.md").read_text()
