"""Nodes whose addresses have changed."""

from contextlib import ExitStack, closing
from pathlib import Path

from lab.network import Direct
from tests.integration.broker.replication.transports import RecordingCallbacks, transport
from tests.support.brokers import NAMES, start_cluster
from tests.support.logged import Logged, logged
from tests.support.waiting import async_wait_until
from tq import Client
from tq.broker.replication.cluster.member import ConfiguredAddresses, initial_configuration
from tq.broker.replication.raft.membership import Configuration
from tq.config import Peer
from tq.config.models import RaftSection

NOWHERE = "127.0.0.1:1"
FILE = initial_configuration(
    RaftSection(node_id="n1", bind="h1:1", peers=(Peer("n2", "h2:2"), Peer("n3", "h3:1")))
)


async def test_peer_is_found_where_the_file_says_when_it_is_not_where_the_log_says() -> None:
    callbacks = RecordingCallbacks()
    b = transport("b", RecordingCallbacks())
    host, port = await b.open("127.0.0.1", 0)
    a = transport("a", callbacks, by_file={"b": f"{host}:{port}"})
    a.set_peers([("b", NOWHERE)])
    await async_wait_until(lambda: bool(callbacks.peers))
    for each in (a, b):
        await each.close()


async def test_only_who_proves_to_be_the_node_is_found_at_an_address() -> None:
    a, b = transport("a", RecordingCallbacks()), transport("b", RecordingCallbacks())
    host, port = await b.open("127.0.0.1", 0)
    assert await a.missing_at("b", f"{host}:{port}") == ""
    assert "b answered" in await a.missing_at("c", f"{host}:{port}")
    assert await a.missing_at("b", NOWHERE)
    for each in (a, b):
        await each.close()


def test_difference_between_file_and_cluster_is_logged_once_with_its_remedy() -> None:
    def lines(log: Logged) -> list[str]:
        return [str(line["message"]) for line in log.lines("address_differs")]

    agreed = Configuration.of({"n1": "h1:1", "n2": "h2:1", "n3": "h3:1", "n4": "h4:1"}, {})
    with logged() as log:
        addresses = ConfiguredAddresses(FILE)
        for _ in range(2):
            addresses.compare(agreed)
        assert len(lines(log)) == 1
        assert "tq-admin add-node n2 h2:2" in lines(log)[0]
        addresses.compare(FILE)
        addresses.compare(agreed)
        assert len(lines(log)) == 2


def test_cluster_whose_nodes_have_all_moved_comes_up_again(tmp_path: Path) -> None:
    with ExitStack() as stack:
        network = stack.enter_context(closing(Direct(NAMES, rest=True)))
        brokers = start_cluster(tmp_path, stack, network=network)
        leader = brokers.wait_for_leader()
        mistake = {"node_id": leader, "address": NOWHERE}
        assert brokers.ask(leader, "POST", "/cluster/nodes", mistake)[0] == 400
        mistake = {"node_id": brokers.followers()[0], "address": NOWHERE}
        assert brokers.ask(leader, "POST", "/cluster/nodes", mistake)[0] == 400
        # Once this is answered, the log names the nodes, and the files do not count any more.
        known = {"node_id": leader, "address": brokers.raft_address(leader)}
        assert brokers.ask(leader, "POST", "/cluster/nodes", known)[0] == 200
        with Client(brokers.addresses) as client:
            task_id = client.submit_task("echo", b"kept")
        for name in brokers.processes:
            brokers.kill(name)
        for name in brokers.processes:
            network.move(name)
        for name in NAMES:
            brokers.start(name)
        leader = brokers.wait_for_leader()
        for broker in brokers.processes.values():
            broker.wait_for_event("address_differs")
        with Client(brokers.addresses) as client:
            assert client.get_task(task_id).status == "pending"
        for name in brokers.processes:
            moved = {"node_id": name, "address": brokers.raft_address(name)}
            assert brokers.ask(leader, "POST", "/cluster/nodes", moved)[0] == 200
        assert {each["address"] for each in brokers.members(leader).values()} == {
            brokers.raft_address(name) for name in brokers.processes
        }
