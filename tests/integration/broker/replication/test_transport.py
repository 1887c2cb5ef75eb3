"""Raft message encoding, authentication and connection limits."""

import asyncio
import pickle
from contextlib import suppress
from pathlib import Path

import msgpack
import pytest
import trustme
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.integration.broker.replication.live import SECRET
from tests.integration.broker.replication.transports import RecordingCallbacks, frame, security_by, transport
from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tq.broker.replication.cluster.member import configured_node_id, initial_configuration
from tq.broker.replication.cluster.peer_disks import PeerDisks
from tq.broker.replication.raft import messages as m
from tq.broker.replication.raft.membership import Configuration
from tq.broker.replication.raft.messages import Append, pack_message, pack_parts
from tq.broker.replication.transport.handshake import (
    NONCE_BYTES,
    PeerHello,
    check_proof,
    pack_hello,
    prove,
    unpack_hello,
)
from tq.broker.replication.transport.peers import (
    LINES_MAX,
    TOPICS_MAX,
    UNAUTHENTICATED_MAX,
    WINDOW_SECONDS,
    PeerLogLimiter,
)
from tq.broker.replication.transport.security import load_peer_security
from tq.config import Peer
from tq.config.models import RaftSection
from tq.errors import AuthenticationFailed, ProtocolError, StoreDamaged, Unsupported

EXAMPLES: list[m.Message] = [
    m.Append(1, 2, 3, 1, 7, 3, ((1, b"x"), (2, b""))),
    m.LeaderHeartbeat(1, 2, 3),
    m.Ack(1, 2, 3, is_match=True, is_reject=False),
    m.VoteRequest(1, 2, 3, is_transfer=True),
    m.Vote(1),
    m.PreVoteRequest(1, 2, 3, 4),
    m.PreVote(1, 2, is_granted=False),
    m.TermNotice(9),
    m.TimeoutNow(9),
    m.SnapshotChunk(1, 2, 3, 1, 7, 100, b"d" * 32, b"members", 0, b"data"),
    m.SnapshotAck(1, 2, 3, 4),
    m.Voucher(1, "n1", "disk/2"),
    m.Refusal(0, "no"),
    m.WallTime(0, 1_766_000_000_000),
    m.StateDigest(0, 7, b"d" * 16),
    m.NodeReport(0, 2, 7),
]


def test_every_kind_of_message_survives_the_wire() -> None:
    assert {type(each) for each in EXAMPLES} == set(m._KINDS.values())
    for message in EXAMPLES:
        again = m.unpack_message(m.pack_message(message))
        assert again == message
        assert type(again) is type(message)


@given(st.binary(max_size=200))
@settings(max_examples=200, deadline=None)
def test_any_bytes_are_a_message_or_a_protocol_error(frame: bytes) -> None:
    try:
        m.unpack_message(frame)
    except ProtocolError:
        return


_scalars = (
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.binary(max_size=8) | st.text(max_size=8)
)
_values = _scalars | st.lists(st.lists(_scalars, max_size=3), max_size=3)


@given(st.sampled_from(EXAMPLES), st.dictionaries(st.integers(0, 12), _values, max_size=3))
@settings(max_examples=200, deadline=None)
def test_any_fields_are_a_message_with_all_of_them_in_bounds_or_a_protocol_error(
    example: m.Message, replaced: dict[int, object]
) -> None:
    frame = list(msgpack.unpackb(m.pack_message(example)))
    for place, value in replaced.items():
        frame[place : place + 1] = [value]
    try:
        message = m.unpack_message(msgpack.packb(frame))
    except ProtocolError:
        return
    assert m.pack_message(message) == msgpack.packb(frame)
    assert 0 <= message.term <= m.TERM_MAX


@pytest.mark.parametrize(
    "frame",
    [
        pickle.dumps({"type": "append_entries"}),
        b"\xdd\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        b"\x91" * 10_000,
        msgpack.packb([1, 1, 1, 1, 1, 1, 1, [[1, b""]] * (m.APPEND_ENTRIES_MAX + 1)]),
        msgpack.packb([2, -1, 1, 1]),
        msgpack.packb([2, True, 1, 1]),
        msgpack.packb([2, m.TERM_MAX + 1, 1, 1]),
        msgpack.packb({1: 2}),
    ],
    ids=[
        "pickle",
        "endless list",
        "endless bytes",
        "deep",
        "many entries",
        "negative",
        "a switch",
        "term",
        "a map",
    ],
)
def test_hostile_frames_are_refused(frame: bytes) -> None:
    with pytest.raises(ProtocolError):
        m.unpack_message(frame)


def test_proof_is_of_one_secret_one_side_and_these_hellos() -> None:
    proof = prove(SECRET, "dialler", b"a", b"b")
    check_proof([SECRET], "dialler", b"a", b"b", proof)
    for secret, side, dialler, listener in (
        ("another", "dialler", b"a", b"b"),
        (SECRET, "listener", b"a", b"b"),
        (SECRET, "dialler", b"A", b"b"),
        (SECRET, "dialler", b"a", b"B"),
    ):
        with pytest.raises(AuthenticationFailed):
            check_proof([secret], side, dialler, listener, proof)


@given(st.binary(max_size=300))
@settings(max_examples=200, deadline=None)
def test_any_bytes_are_a_hello_or_a_protocol_error(frame: bytes) -> None:
    try:
        unpack_hello(frame)
    except ProtocolError:
        return


def test_node_is_trusted_with_the_disk_it_came_with_first_and_after_a_restart(tmp_path: Path) -> None:
    PeerDisks(tmp_path).check("n2", "disk/1")
    book = PeerDisks(tmp_path)
    book.check("n2", "disk/1")
    with pytest.raises(AuthenticationFailed, match="data was lost.* start it with the original.* two nodes"):
        book.check("n2", "disk/2")
    book.forget("n2")
    book.check("n2", "disk/2")


def test_corrupt_peer_disk_file_is_reset_only_if_the_log_has_its_data(tmp_path: Path) -> None:
    PeerDisks(tmp_path).check("n2", "disk/1")
    file = tmp_path / "peers.json"
    file.write_bytes(file.read_bytes().replace(b"disk/1", b"disk/9"))
    with pytest.raises(StoreDamaged):
        PeerDisks(tmp_path)
    PeerDisks(tmp_path, is_spare=True).check("n2", "disk/3")
    assert PeerDisks(tmp_path).knows("n2", "disk/3")


async def test_frames_arrive_in_order_and_a_new_stream_closes_the_older_one_first() -> None:
    callbacks_a, callbacks_b = RecordingCallbacks(), RecordingCallbacks()
    a, b, again = (
        transport("a", callbacks_a),
        transport("b", callbacks_b),
        transport("a", RecordingCallbacks()),
    )
    host, port = await b.open("127.0.0.1", 0)
    a.set_peers([("b", f"{host}:{port}")])
    await async_wait_until(lambda: bool(callbacks_a.peers) and bool(callbacks_b.peers))
    for message in EXAMPLES:
        a.send("b", message)
    await async_wait_until(lambda: len(callbacks_b.heard) == len(EXAMPLES))
    assert [message for _, _, message in callbacks_b.heard] == EXAMPLES
    assert b.client_address("a") == "a:6379"
    again.set_peers([("b", f"{host}:{port}")])
    await async_wait_until(lambda: len(callbacks_b.peers) >= 2)
    await async_wait_until(lambda: ("a", 1) in callbacks_b.gone)
    assert [epoch for _, epoch in callbacks_b.peers] == sorted({epoch for _, epoch in callbacks_b.peers})
    for each in (a, b, again):
        await each.close()


@pytest.mark.parametrize(
    "words",
    [
        [b"GET / HTTP/1.1\r\n\r\n"],
        [b"\xff\xff\xff\xff"],
        [frame(pickle.dumps("hello"))],
        [frame(pack_hello(PeerHello("a", "uuid", 1, "somebody else", "", b"n" * NONCE_BYTES))), frame(b"")],
        [frame(pack_hello(PeerHello("a", "uuid", 1, "b", "", b"n" * NONCE_BYTES))), frame(b"\0" * 32)],
        [
            frame(pack_hello(PeerHello("a", "uuid", 1, "b", "", b"n" * NONCE_BYTES))),
            frame(m.pack_message(m.LeaderHeartbeat(9, 1, 1))),
        ],
    ],
    ids=["http", "endless frame", "pickle", "for another node", "wrong proof", "message instead of a proof"],
)
async def test_outsider_is_cut_and_never_heard(words: list[bytes]) -> None:
    callbacks = RecordingCallbacks()
    b = transport("b", callbacks)
    host, port = await b.open("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(b"".join(words))
    try:
        while await reader.read(10_000):
            pass
    except ConnectionError:
        pass
    writer.close()
    assert (callbacks.peers, callbacks.heard) == ([], [])
    await b.close()


async def test_mutual_tls_accepts_only_certificates_of_the_cluster_ca(tmp_path: Path) -> None:
    ours, theirs = trustme.CA(), trustme.CA()

    callbacks_a, callbacks_b, callbacks_c = (
        RecordingCallbacks(),
        RecordingCallbacks(),
        RecordingCallbacks(),
    )
    a, b, c = transport("a", callbacks_a), transport("b", callbacks_b), transport("0", callbacks_c)
    a.security = b.security = security_by(ours, ours, tmp_path)
    c.security = security_by(theirs, ours, tmp_path)
    host, port = await b.open("127.0.0.1", 0)
    c.set_peers([("b", f"{host}:{port}")])
    a.set_peers([("b", f"{host}:{port}")])
    await async_wait_until(lambda: bool(callbacks_a.peers) and bool(callbacks_b.peers))
    a.send("b", EXAMPLES[0])
    await async_wait_until(lambda: bool(callbacks_b.heard))
    assert callbacks_b.heard == [("a", 1, EXAMPLES[0])]
    assert (callbacks_c.peers, {peer for peer, _ in callbacks_b.peers}) == ([], {"a"})
    for each in (a, b, c):
        await each.close()


@pytest.mark.usefixtures("linux")
async def test_peers_connect_despite_idle_connections_on_their_ports() -> None:
    callbacks_a, callbacks_b = RecordingCallbacks(), RecordingCallbacks()
    a, b = transport("a", callbacks_a), transport("b", callbacks_b)
    ports = [await each.open("127.0.0.1", 0) for each in (a, b)]
    other = await asyncio.open_connection(*ports[1])
    crowd = [
        await asyncio.open_connection(*port, local_addr=("127.0.0.2", 0))
        for port in ports
        for _ in range(UNAUTHENTICATED_MAX + 10)
    ]
    a.set_peers([("b", f"127.0.0.1:{ports[1][1]}")])
    await async_wait_until(lambda: bool(callbacks_a.peers) and bool(callbacks_b.peers))
    # It is the crowd that gives way, and nobody else.
    assert await crowd[-1 - UNAUTHENTICATED_MAX][0].read(1) == b""
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(other[0].read(1), 0.05)
    for each in (a, b):
        await each.close()
    for _, writer in (*crowd, other):
        writer.close()


async def test_log_says_why_a_peer_cannot_be_reached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.broker.replication.transport.peers.UNREACHABLE_SECONDS", 0.0)
    ours, theirs = trustme.CA(), trustme.CA()

    with logged() as log:
        a, b = transport("b", RecordingCallbacks()), transport("c", RecordingCallbacks())
        a.security, b.security = security_by(ours, ours, tmp_path), security_by(theirs, ours, tmp_path)
        host, port = await b.open("127.0.0.1", 0)
        a.set_peers([("c", f"{host}:{port}"), ("d", "no..host:1"), ("e", "127.0.0.1:1")])
        await async_wait_until(lambda: len(log.lines("peer_unreachable")) == 3)
        messages_by_peer = {str(line["peer"]): str(line["message"]) for line in log.lines("peer_unreachable")}
        assert "certificate" in messages_by_peer["c"]
        assert "no..host" in messages_by_peer["d"]
        assert "refused" in messages_by_peer["e"].lower()
        for each in (a, b):
            await each.close()


async def test_repeated_refusals_are_rate_limited_in_the_log() -> None:
    with logged() as log:
        b = transport("b", RecordingCallbacks())
        host, port = await b.open("127.0.0.1", 0)
        for _ in range(LINES_MAX + 5):
            reader, writer = await asyncio.open_connection(host, port)
            writer.write(b"\xff\xff\xff\xff")
            with suppress(ConnectionError):
                await reader.read()
            writer.close()
        messages_by_peer = log.lines("peer_refused")
        assert len(messages_by_peer) == LINES_MAX
        assert all(
            "an unauthenticated client at 127.0.0.1:" in str(line["message"]) for line in messages_by_peer
        )
        await b.close()


def test_lines_that_were_withheld_are_counted_in_the_next_of_the_same_peer() -> None:
    now = 0.0
    news = PeerLogLimiter(lambda: now)
    with logged() as log:
        for _ in range(LINES_MAX + 3):
            news.warn("peer_refused", "n2", "n2: no")
        news.warn("peer_refused", "n3", "n3: no")
        now = WINDOW_SECONDS
        news.warn("peer_refused", "n2", "n2: no")
        news.warn("peer_refused", "n2", "n2: no")
        assert [line.get("withheld") for line in log.lines()] == [None] * (LINES_MAX + 1) + [3, None]


def test_peers_without_number_take_bounded_memory() -> None:
    now = 0.0
    news = PeerLogLimiter(lambda: now)
    with logged() as log:
        for number in range(TOPICS_MAX + 100):
            news.warn("peer_refused", f"outsider {number}", "no")
        assert len(log.lines()) == TOPICS_MAX + LINES_MAX
        now = WINDOW_SECONDS
        news.warn("peer_refused", "outsider of the next minute", "no")
        assert len(log.lines()) == TOPICS_MAX + LINES_MAX + 1


def test_node_without_peer_authentication_does_not_start() -> None:
    with pytest.raises(Unsupported, match=r"raft\.secret"):
        load_peer_security(RaftSection(peers=(Peer("b", "h:1"),)))


def test_nodes_that_are_given_as_a_list_go_by_their_addresses() -> None:
    raft = RaftSection(
        node_id="n1", advertise="h1:1", peers=(Peer("h2:1", "h2:1"), Peer("h1:1", "h1:1")), secret=SECRET
    )
    assert configured_node_id(raft) == "h1:1"
    assert initial_configuration(raft) == Configuration.of({"h1:1": "h1:1", "h2:1": "h2:1"}, {})
    joining = initial_configuration(raft, begins_as_observer=True)
    assert (joining.voters, joining.observers) == (("h2:1",), ("h1:1",))


async def test_close_finishes_if_it_races_with_a_successful_dial() -> None:
    closing: list[asyncio.Task[None]] = []

    def greeted() -> str:
        """Asked for when the connection has just been made, to say hello over it."""
        closing.append(asyncio.ensure_future(a.close()))
        return "a:6379"

    a, b = (
        transport("a", RecordingCallbacks(), client_address=greeted),
        transport("b", RecordingCallbacks()),
    )
    host, port = await b.open("127.0.0.1", 0)
    a.set_peers([("b", f"{host}:{port}")])
    await async_wait_until(lambda: bool(closing))
    async with asyncio.timeout(60):
        await closing[0]
    await b.close()


@pytest.mark.parametrize("sizes", [(), (2**16 - 1,), (2**16,), (0, 2**16), (2**16, 0), (2**16, 2**20)])
def test_the_pieces_of_an_append_join_to_its_frame_and_a_large_last_entry_is_not_copied(sizes) -> None:
    append = Append(1, 2, 3, 4, 5, 6, tuple((1, bytes(size)) for size in sizes))
    pieces = pack_parts(append)
    assert b"".join(pieces) == pack_message(append)
    assert any(pieces[-1] is data for _, data in append.entries) == (sizes[-1:] >= (2**16,))
