"""What real nodes tell their clients about the leader, and how soon they replace one that has died."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http import HTTPStatus
from http.client import HTTPConnection
from math import inf
from pathlib import Path

import pytest

from lab.cluster import Brokers
from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.client.sync.connection import ClientConnection
from tq.errors import NotLeader
from tq.messages import Draining, GetStats
from tq.protocol.connection import Connection, Role
from tq.protocol.events import CloseReceived, Event, Leadership, PushReceived, Welcomed


class RawClient:
    def __init__(self, address: str) -> None:
        host, port = address.rsplit(":", 1)
        self._socket = socket.create_connection((host, int(port)), timeout=DEADLINE_S)
        self._core = Connection(Role.PEER)
        self._core.start_hello("client")
        self._socket.sendall(self._core.data_to_send())
        self.events = self._read()
        self.welcome = next(self.events)
        assert isinstance(self.welcome, Welcomed), self.welcome

    def _read(self) -> Iterator[Event]:
        while data := self._socket.recv(65_536):
            yield from self._core.receive(data)

    def close(self) -> None:
        self._socket.close()


def leadership_at(brokers: Brokers, name: str) -> Leadership:
    with closing(RawClient(brokers.address(name))) as client:
        return Leadership(client.welcome.term, client.welcome.address, client.welcome.leader)


def is_ready(brokers: Brokers, name: str) -> bool:
    with closing(HTTPConnection(brokers.api_address(name, "rest"), timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == HTTPStatus.OK


@pytest.fixture
def brokers(tmp_path: Path) -> Iterator[Brokers]:
    with ExitStack() as stack:
        yield start_cluster(tmp_path, stack)


def test_every_node_names_the_leader_in_its_welcome_and_logs_nothing_about_it(brokers: Brokers) -> None:
    leader = brokers.wait_for_leader()
    term = brokers.roles.latest[leader].term
    for name in brokers.names:
        expected = Leadership(term, brokers.address(name), brokers.address(leader))
        wait_until(lambda name=name, expected=expected: leadership_at(brokers, name) == expected)
        logged = len(list(brokers.processes[name].events()))
        for _ in range(100):
            leadership_at(brokers, name)
        # Other things, such as a slow disk, may be logged meanwhile.
        assert len(list(brokers.processes[name].events())) < logged + 10


def test_stopping_node_asks_for_no_long_pause_because_another_serves(brokers: Brokers) -> None:
    leader = brokers.wait_for_leader()
    with closing(RawClient(brokers.address(leader))) as client:
        brokers.processes[leader].terminate()
        draining, closed = next(client.events), next(client.events)

    assert draining == PushReceived(Draining(20, "the broker is stopping"))
    assert isinstance(closed, CloseReceived)
    assert closed.error.retry_after_ms == 20


def test_only_a_stopping_leader_passes_over_a_follower_that_has_just_returned(brokers: Brokers) -> None:
    """DNS caches may still have that follower's old address. Otherwise a tie goes to the first name."""

    def restart_first_follower() -> tuple[str, str, str]:
        leader = brokers.wait_for_leader()
        first, second = brokers.followers()
        assert brokers.stop(first) == 0
        brokers.restart(first)
        wait_until(lambda: is_ready(brokers, first))
        wait_until(lambda: not any(member["lag"] for member in brokers.members(leader).values()))
        return leader, first, second

    leader, first, _ = restart_first_follower()
    assert brokers.ask(leader, "POST", "/cluster/transfer", {})[1]["leader"] == first

    leader, _, second = restart_first_follower()
    assert brokers.stop(leader) == 0
    assert brokers.wait_for_leader() == second


def test_rest_submit_that_was_forwarded_to_a_frozen_leader_is_stored_once_by_the_next(
    brokers: Brokers,
) -> None:
    leader = brokers.wait_for_leader()
    follower, _ = brokers.followers()
    task = {"task_type": "forwarded"}
    assert brokers.ask(follower, "POST", "/tasks", task)[0] == HTTPStatus.CREATED  # opens the tunnel

    brokers.pause(leader)

    assert brokers.ask(follower, "POST", "/tasks", task)[0] == HTTPStatus.CREATED
    brokers.resume(leader)
    brokers.wait_for_role(follower, leader, "follower")
    assert len(brokers.ask(leader, "GET", "/tasks")[1]["tasks"]) == 2


@pytest.fixture
def led_by_n1(tmp_path: Path) -> Iterator[Brokers]:
    """The others wait at least 36 s for a leader, so n1 is the first."""
    with ExitStack() as stack:
        yield start_cluster(
            tmp_path,
            stack,
            sections=lambda name: {} if name == "n1" else {"raft": {"election_timeout_ms": 60_000}},
        )


def test_only_a_node_that_has_just_lost_its_leader_asks_clients_back_at_once(led_by_n1: Brokers) -> None:
    def refusal_without_a_leader() -> NotLeader | None:
        with closing(ClientConnection.open(led_by_n1.address("n2"))) as connection:
            (reply,) = connection.call_many([GetStats()], inf)
        return reply if isinstance(reply, NotLeader) and not reply.leader else None

    led_by_n1.kill("n3")
    led_by_n1.kill("n1")
    assert wait_until(refusal_without_a_leader).retry_after_ms == 20

    led_by_n1.kill("n2")
    led_by_n1.restart("n2")
    assert wait_until(refusal_without_a_leader).retry_after_ms == 200


def test_killed_leader_is_replaced_without_waiting_for_the_election_timeout(led_by_n1: Brokers) -> None:
    brokers = led_by_n1
    with Client(brokers.addresses) as client:
        task_id = client.submit_task("kept", b"")

        brokers.kill("n1")

        successor = brokers.wait_for_leader(30)
        assert client.get_task(task_id).task_type == "kept"
        assert leadership_at(brokers, successor).leader == brokers.address(successor)
