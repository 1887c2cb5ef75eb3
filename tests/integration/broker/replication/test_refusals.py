"""Refused peers learn the reason, log it and abstain from elections."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
import trustme

from tests.integration.broker.replication.transports import RecordingCallbacks, frame, security_by, transport
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.unit.broker.replication.single_core import SingleCore
from tq.broker.replication.cluster.peer_disks import disk_mismatch_error
from tq.broker.replication.raft.messages import PreVote, PreVoteRequest, Refusal, VoteRequest, WallTime
from tq.broker.replication.transport import connection
from tq.broker.replication.transport.handshake import NONCE_BYTES, PeerHello, pack_hello
from tq.broker.replication.transport.peers import SILENT_REPORTS_MAX

ONES = [(1, b"%d" % number) for number in range(1, 6)]


def refuse(node: str, disk: str) -> bool:
    raise disk_mismatch_error(node)


@pytest.fixture(params=["plain", "tls"])
async def pair(request, tmp_path, monkeypatch):
    """Return nodes a and b, and a function that makes a dial b. Their handshakes do not time out."""
    monkeypatch.setattr(connection, "HANDSHAKE_SECONDS", 2 * DEADLINE_S)
    a, b = transport("a", RecordingCallbacks()), transport("b", RecordingCallbacks())
    if request.param == "tls":
        authority = trustme.CA()
        a.security = b.security = security_by(authority, authority, tmp_path)
    host, port = await b.open("127.0.0.1", 0)
    yield a, b, lambda: a.set_peers([("b", f"{host}:{port}")])
    for each in (a, b):
        await each.close()


@pytest.mark.parametrize("when", ["in the handshake", "later"])
async def test_refusal_reaches_a_node_that_writes_before_it_reads(pair, when):
    a, b, dial = pair
    a._callbacks.connected = lambda peer, *_: a._streams[peer]._transport.pause_reading()
    with logged() as log:
        dial()
        if when == "later":
            await async_wait_until(lambda: b.connected)
        b._check_disk = refuse
        b.recheck()
        await async_wait_until(lambda: log.lines("peer_refused"))
    for _ in range(20):
        a.send("b", WallTime(0, 1))
        b.send("a", WallTime(0, 2))
        b.recheck()
        await asyncio.sleep(0)
    assert a._callbacks.gone == [], "a reset ended the connection before the refusal was read"
    a._streams["b"]._transport.resume_reading()
    await async_wait_until(lambda: a._callbacks.heard)
    assert [type(message) for _, epoch, message in a._callbacks.heard if epoch == 1] == [Refusal]
    assert b._callbacks.heard == []


async def test_silent_peer_loses_its_connections_but_part_of_a_frame_keeps_them(pair):
    a, b, dial = pair
    b.accept_tunnel = lambda hello: asyncio.Protocol()
    dial()
    await async_wait_until(lambda: a.connected and b.connected)
    await a.open_tunnel("b", asyncio.Protocol())
    stream, (tunnel,) = a._streams["b"], a._tunnels
    for count, byte in enumerate(frame(bytes(100))[:6], start=1):
        b._streams["a"]._transport.write(bytes([byte]))
        await async_wait_until(lambda count=count: len(stream._buffer) == count)
        for _ in range(SILENT_REPORTS_MAX):
            a.close_silent()
        assert not stream.is_closed and not tunnel.is_closed

    a.close_silent()
    await async_wait_until(lambda: stream.is_closed and tunnel.is_closed)


async def test_refused_node_that_never_reads_is_disconnected(pair, monkeypatch):
    a, b, dial = pair
    dial()
    await async_wait_until(lambda: a.connected and b.connected)
    a._streams["b"]._transport.pause_reading()
    monkeypatch.setattr(connection, "HANDSHAKE_SECONDS", 0.01)
    b._check_disk = refuse
    b.recheck()
    await async_wait_until(lambda: b._callbacks.gone)
    assert b.connected == []


async def test_refused_connection_ends_so_that_the_node_can_be_admitted_later(pair):
    a, b, dial = pair
    b._check_disk = refuse
    dial()
    await async_wait_until(lambda: a.refusals)
    b._check_disk = lambda *_: True
    await async_wait_until(lambda: b.is_connected("a"))
    assert a._callbacks.gone[0] == ("b", 1)


async def test_refused_node_gets_the_reason_and_logs_it_once() -> None:
    with logged() as log:
        callbacks = RecordingCallbacks()
        a, b = transport("a", callbacks), transport("b", RecordingCallbacks())
        b._check_disk = refuse
        host, port = await b.open("127.0.0.1", 0)
        a.set_peers([("b", f"{host}:{port}")])
        await async_wait_until(
            lambda: len([None for _, _, message in callbacks.heard if type(message) is Refusal]) >= 3
        )
        assert "b refuses this node: a connected with another data directory" in a.refusals["b"]
        assert len(log.lines("refused_by_peer")) == 1
        assert log.lines("refused_by_peer")[0]["message"] == a.refusals["b"]
        assert b.refusals == {}
        for each in (a, b):
            await each.close()


async def test_refusal_is_remembered_until_the_peer_speaks_as_one_of_the_cluster() -> None:
    callbacks = RecordingCallbacks()
    async with AsyncExitStack() as stack:
        a, b = transport("a", callbacks), transport("b", RecordingCallbacks())
        for each in (a, b):
            stack.push_async_callback(each.close)
        host, port = await b.open("127.0.0.1", 0)
        a.set_peers([("b", f"{host}:{port}")])
        await async_wait_until(lambda: bool(a.connected and b.connected))
        b.send("a", Refusal(0, "it is none of ours"))
        b.send("a", WallTime(0, 1))
        await async_wait_until(lambda: len(callbacks.heard) == 2)
        assert a.refusals == {"b": "b refuses this node: it is none of ours"}
        b.send("a", PreVoteRequest(1, 5, 9, 1))
        await async_wait_until(lambda: a.refusals == {})


async def test_unauthenticated_peer_gets_no_reason() -> None:
    b = transport("b", RecordingCallbacks())
    host, port = await b.open("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(host, port)
    hello = pack_hello(PeerHello("a", "uuid", 1, "b", "", b"n" * NONCE_BYTES))
    writer.write(frame(hello) + frame(b"\0" * 32))
    said = b""
    with suppress(ConnectionError):
        said = await reader.read(10_000)
    assert b"secret" not in said
    writer.close()
    await b.close()


def test_refused_empty_node_abstains_until_it_receives_entries() -> None:
    node = SingleCore()
    node.hear("b", Refusal(0, "a connected with another data directory than before"))
    node.now += 100
    assert node.go() == []
    assert node.hear("c", PreVoteRequest(1, 5, 9, 1)) == [("c", PreVote(0, 5, is_granted=False))]
    assert node.hear("c", VoteRequest(2, 9, 1, is_transfer=False)) == []
    node.append(0, ONES, term=1)
    assert node.ask().last_index == len(ONES)


def test_empty_node_stands_when_the_peer_that_refused_it_speaks_to_it_after_all() -> None:
    node = SingleCore()
    node.hear("b", Refusal(0, "no"))
    node.hear("b", PreVote(0, 1, is_granted=False))
    assert node.ask().last_index == 0


def test_node_with_a_log_votes_even_if_a_peer_refuses_it() -> None:
    node = SingleCore(ONES)
    node.hear("b", Refusal(0, "no"))
    assert node.ask().last_index == len(ONES)
