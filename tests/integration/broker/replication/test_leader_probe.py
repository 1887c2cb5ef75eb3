"""A follower's probe of its leader, over real connections with and without TLS."""

import asyncio
import socket
from dataclasses import replace

import pytest
import trustme

from lab.ports import ReservedPort
from tests.integration.broker.replication.transports import RecordingCallbacks, security_by, transport
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.replication.cluster import leader_probe
from tq.broker.replication.cluster.leader_probe import VERDICT_SECONDS, LeaderProbe
from tq.broker.replication.raft.messages import LeaderHeartbeat
from tq.broker.replication.transport import connection
from tq.broker.replication.transport.security import PeerSecurity

GONE = [("b", 1)]


class RecordingLog:
    leader = "b"

    def __init__(self) -> None:
        self.reports: list[tuple[str, int]] = []

    def gone(self, peer: str, epoch: int) -> None:
        self.reports.append((peer, epoch))


class Pair(RecordingCallbacks):
    """The follower `a`, whose callbacks these are, and its leader `b`."""

    def __init__(self, security: PeerSecurity, port: ReservedPort) -> None:
        super().__init__()
        self.port = port
        self.by_file = {"b": port.address}
        self.a = transport("a", self, by_file=self.by_file)
        self.b = transport("b", RecordingCallbacks())
        self.security = self.a.security = self.b.security = security
        self.b.on_tunnel = lambda node: asyncio.Protocol()
        self.log = RecordingLog()
        self.probe = LeaderProbe(self.a, self.log)

    async def connect(self) -> None:
        await self.b.open("127.0.0.1", self.port.number)
        self.b.set_peers([("a", "no..host:1")])
        self.a.set_peers([("b", self.port.address)])
        await async_wait_until(lambda: self.a.connected and self.b.connected)
        self.b.send("a", LeaderHeartbeat(1, 1, 0))
        await async_wait_until(lambda: self.heard)

    def disconnected(self, peer: str, epoch: int) -> None:
        super().disconnected(peer, epoch)
        self.probe.on_disconnected(peer, epoch)

    def reset(self) -> None:
        self.b._streams["a"].abort()

    async def reports(self) -> list[tuple[str, int]]:
        """Wait until the connection has ended and any probe is over."""
        await async_wait_until(lambda: self.gone)
        if self.probe._task is not None:
            await self.probe._task
        return self.log.reports


@pytest.fixture(params=["plain", "tls"])
async def pair(request, tmp_path, monkeypatch):
    monkeypatch.setattr(leader_probe, "VERDICT_SECONDS", DEADLINE_S)
    authority = trustme.CA()
    security = security_by(authority, authority, tmp_path) if request.param == "tls" else PeerSecurity()
    with ReservedPort() as port:
        pair = Pair(replace(security, secret="new", second_secret="old"), port)
        await pair.connect()
        yield pair
        pair.probe.cancel()
        await pair.a.close()
        await pair.b.close()


async def test_leader_whose_port_has_closed_is_gone(pair):
    await pair.b.close()

    assert await pair.reports() == GONE


async def test_leader_behind_a_proxy_that_accepts_and_hangs_up_is_gone(pair):
    class HangUp(asyncio.Protocol):
        def connection_made(self, transport):
            transport.close()

    pair.b._server.close()
    async with await asyncio.get_running_loop().create_server(HangUp, "127.0.0.1", pair.port.number):
        pair.reset()

        assert await pair.reports() == GONE


async def test_leader_whose_connection_was_reset_is_not_gone(pair):
    pair.reset()

    assert await pair.reports() == []


async def test_leader_that_reloads_its_secret_is_not_gone(pair):
    pair.b.use_security(replace(pair.security, second_secret=""))

    assert await pair.reports() == []


async def test_leader_is_not_gone_if_the_followers_own_reload_resets_the_probe(pair):
    """All nodes are usually reloaded at the same moment."""
    reloaded = replace(pair.security, second_secret="")
    hello = pair.b.hello

    def reload_during_the_handshake(target, purpose):
        pair.a.use_security(reloaded)
        return hello(target, purpose)

    pair.b.hello = reload_during_the_handshake
    pair.b.use_security(reloaded)

    assert await pair.reports() == []
    assert pair.a.security is reloaded


async def test_leader_that_answers_only_at_its_other_address_is_not_gone(pair):
    with ReservedPort() as moved:
        pair.b._server.close()
        await pair.b.open("127.0.0.1", moved.number)
        pair.by_file["b"] = moved.address
        pair.reset()

        assert await pair.reports() == []


async def test_leader_that_is_too_slow_to_answer_is_left_to_the_election_timeout(pair, monkeypatch):
    monkeypatch.setattr(leader_probe, "VERDICT_SECONDS", pair.a.leader_silent_seconds("b") + 0.2)
    pair.b._server.close()
    # The kernel of a frozen process still accepts connections.
    with socket.create_server(("127.0.0.1", pair.port.number)):
        pair.reset()

        assert await pair.reports() == []


async def test_leader_that_had_long_been_silent_is_left_to_the_election_timeout(pair, monkeypatch):
    """Its link may only be down, for less than a long election timeout allows."""
    monkeypatch.setattr(leader_probe, "VERDICT_SECONDS", pair.a.leader_silent_seconds("b"))
    await pair.b.close()

    assert await pair.reports() == []


async def test_node_that_does_not_lead_is_not_probed(pair):
    pair.log.leader = "c"
    await pair.b.close()

    assert await pair.reports() == []


async def test_follower_that_closes_its_own_connections_reports_nothing(pair):
    await pair.a.close()

    assert await pair.reports() == []


def test_no_timeout_of_the_transport_is_short_enough_to_count_as_a_verdict():
    assert min(connection.HANDSHAKE_SECONDS, connection.USER_TIMEOUT_MS / 1000) > VERDICT_SECONDS
