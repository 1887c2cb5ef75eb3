"""Connections to the other nodes over TCP: one stream per peer for Raft's messages, and visits beside it.

A stream belongs to a peer once both sides have proved themselves (`handshake`); a newer one closes the older first.
Frames leave in order or not at all: a stream whose peer does not read is cut at OUT_BYTES_MAX, never thinned out.
Nothing of a frame is read before its length is known to be allowed. Of two nodes the one with the smaller name dials;
the other dials too when nothing has come of it for a while, for a node that was away may not know that the one that
leads by now has joined at all.

Heartbeats that wait behind a large entry.

A leader's messages leave in order, and over a slow link an entry of megabytes takes longer than followers wait for a word of
their leader. So as long as one comes the last heartbeat before it counts anew: the leader is heard, and hears the answer. It is
what a network that repeats messages would do, which changes nothing but who is taken to be there.

What the log is told of peers: of each the first lines in a minute; the rest is counted, and told with the next one.

A node with another secret, or on another's disk, is met again every second for as long as nobody looks, and whoever
finds the port can open as many connections as he likes. One line a minute says all there is to say.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, Protocol

from tq.broker.replication.raft.interfaces import Monotonic
from tq.broker.replication.raft.messages import (
    Append,
    LeaderHeartbeat,
    Message,
    Refusal,
    SnapshotChunk,
    StateDigest,
    WallTime,
    pack_message,
    unpack_message,
)
from tq.broker.replication.transport.connection import HANDSHAKE_SECONDS, PeerConnection
from tq.broker.replication.transport.handshake import (
    UNVERSIONED,
    ConnectionPurpose,
    PeerHello,
    PeerVersions,
    advertised_versions,
    make_nonce,
)
from tq.broker.replication.transport.security import PeerSecurity
from tq.errors import AuthenticationFailed, BrokerUnavailable
from tq.telemetry.logs import get_logger

REPEAT_SECONDS = 0.05
"""How often at most."""


class HeartbeatRepeater:
    """Of all peers; only those that lead say anything that counts. A new connection may begin with a large entry, so what was
    heard over the one before stands: if another one leads by now, this one is told so."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last: dict[str, LeaderHeartbeat] = {}
        self._at: dict[str, float] = {}

    def heard(self, peer: str, message: Message) -> None:
        if isinstance(message, Append | LeaderHeartbeat | SnapshotChunk):
            self._last[peer], self._at[peer] = LeaderHeartbeat(message.term, message.seq, 0), self._clock()

    def again(self, peer: str) -> LeaderHeartbeat | None:
        """Part of a message has come: what counts anew, if it is time for that."""
        beat, now = self._last.get(peer), self._clock()
        if beat is None or now - self._at[peer] < REPEAT_SECONDS:
            return None
        self._at[peer] = now
        return beat


_log = get_logger("raft")

LINES_MAX = 5
"""Lines of one event about one peer in a window."""
WINDOW_SECONDS = 60.0
TOPICS_MAX = 1_000
"""Pairs of event and peer whose lines are counted; beyond them strangers share one."""
OTHERS = "others"


class _Topic:
    __slots__ = ("lines", "since", "withheld")

    def __init__(self, since: float) -> None:
        self.since = since
        self.lines = 0
        self.withheld = 0


class PeerLogLimiter:
    def __init__(self, clock: Monotonic) -> None:
        self._clock = clock
        self._topics: dict[tuple[str, str], _Topic] = {}

    def info(self, event: str, peer: str, text: str, /, **fields: object) -> None:
        """At level info."""
        self._tell(_log.info, event, peer, text, fields, LINES_MAX)

    def warn(
        self, event: str, peer: str, text: str, /, *, lines_max: int = LINES_MAX, **fields: object
    ) -> None:
        self._tell(_log.warning, event, peer, text, fields, lines_max)

    def _tell(
        self,
        write: Callable[..., None],
        event: str,
        peer: str,
        text: str,
        fields: dict[str, object],
        lines_max: int,
    ) -> None:
        now = self._clock()
        topic = self._topic(event, peer, now)
        if now - topic.since >= WINDOW_SECONDS:
            topic.since, topic.lines = now, 0
        if topic.lines >= lines_max:
            topic.withheld += 1
            return
        topic.lines += 1
        if topic.withheld:
            fields["withheld"], topic.withheld = topic.withheld, 0
        write(event, text, **fields)

    def _topic(self, event: str, peer: str, now: float) -> _Topic:
        known = self._topics.get((event, peer))
        if known is not None:
            return known
        if len(self._topics) >= TOPICS_MAX:
            self._topics = {
                key: each for key, each in self._topics.items() if now - each.since < WINDOW_SECONDS
            }
        key = (event, peer if len(self._topics) < TOPICS_MAX else OTHERS)
        return self._topics.setdefault(key, _Topic(now))


REDIAL_SECONDS = (0.05, 1.0)
"""Pause before dialling again: the first, and the longest it grows to."""
UNAUTHENTICATED_MAX = 64
"""Connections from outside that have not proved themselves yet; a port scan must not use up the descriptors, nor keep
peers out: when there are more, the host that holds the most of them loses its oldest."""
FIRST_DIAL_SECONDS = 0.2
"""When the node with the greater name dials for the first time: well within an election time-out, for a node that has
forgotten everything must hear so before it elects anybody."""
STEADY_SECONDS = 1.0
"""A stream that ended sooner was refused by the other side: it is dialled again as patiently as one that never was."""
UNREACHABLE_SECONDS = 5.0
"""A peer that cannot be reached for so long is worth a line; starts and restarts are not."""


class TransportCallbacks(Protocol):
    """Who hears of streams and frames: see `ports.Links`."""

    def connected(self, peer: str, epoch: int, disk: str) -> None: ...

    def disconnected(self, peer: str, epoch: int) -> None: ...

    def receive(self, peer: str, epoch: int, message: Message) -> None: ...


class _Peer(NamedTuple):
    address: str
    dialler: asyncio.Task[None]


class PeerTransport:
    """Serves `ports.Links`. `open`, then `set_peers`; `close` at the end."""

    def __init__(
        self,
        node_id: str,
        disk: tuple[str, int],
        ears: TransportCallbacks,
        security: PeerSecurity,
        *,
        check_disk: Callable[[str, str], bool],
        client_address: Callable[[], str],
        by_file: Mapping[str, str],
        versions: Callable[[], PeerVersions] = lambda: UNVERSIONED,
        cluster_version: Callable[[], int] = lambda: UNVERSIONED.supported,
    ) -> None:
        """disk: this node's uuid and generation. check_disk(node, disk): whether it is believed to be the node's; raises
        AuthenticationFailed where nobody else is let in. by_file: node id -> where it may be, too (`whereabouts`)."""
        self.node_id = node_id
        self._disk = disk
        self._ears = ears
        self.security = security
        self._check_disk = check_disk
        self._client_address = client_address
        self._by_file = by_file
        self._versions = versions
        self._cluster_version = cluster_version
        self.peer_versions: dict[str, PeerVersions] = {}
        """What each peer advertised on its latest Raft connection."""
        self._server: asyncio.Server | None = None
        self._peers: dict[str, _Peer] = {}
        self._dialled: dict[str, str] = {}
        """Node -> where it was dialled last."""
        self._streams: dict[str, PeerConnection] = {}
        self._strangers: dict[PeerConnection, None] = {}
        """From outside, the oldest first."""
        self._open: set[PeerConnection] = set()
        self._late_beats = HeartbeatRepeater(lambda: asyncio.get_running_loop().time())
        self._client_addresses: dict[str, str] = {}
        self._disks: dict[str, str] = {}
        self._believed: set[str] = set()
        self._epoch = 0
        self.refusals: dict[str, str] = {}
        """Peer -> why it does not let this node in, or is not let in; until it says anything else."""
        self._news = PeerLogLimiter(lambda: asyncio.get_running_loop().time())
        self._is_closed = False
        self.on_tunnel: Callable[[str], asyncio.Protocol] | None = None
        """Given the visitor's node id, who takes the connection over."""

    async def open(self, host: str, port: int) -> tuple[str, int]:
        """Listen; the bound address."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            lambda: PeerConnection(self, dials=""),
            host,
            port,
            ssl=self.security.server,
            ssl_handshake_timeout=HANDSHAKE_SECONDS if self.security.server else None,
            reuse_address=True,
        )
        address = self._server.sockets[0].getsockname()
        return address[0], address[1]

    def set_peers(self, addresses: Iterable[tuple[str, str]]) -> None:
        """(node id, host:port) of the others: they are dialled until there is a stream."""
        wanted = dict(addresses)
        self.refusals = {node: text for node, text in self.refusals.items() if node in wanted}
        for node in [node for node, peer in self._peers.items() if wanted.get(node) != peer.address]:
            self._peers.pop(node).dialler.cancel()
            self._dialled.pop(node, None)
            if node not in wanted and (stream := self._streams.get(node)) is not None:
                stream.abort()
        for node, address in wanted.items():
            if node not in self._peers:
                task = asyncio.get_running_loop().create_task(self._dial_for_ever(node, address))
                self._peers[node] = _Peer(address, task)

    def recheck(self) -> None:
        """Which disk counts as whose has changed: cut the streams with others."""
        for node, stream in list(self._streams.items()):
            try:
                self._check_version(node, self.peer_versions[node])
                self._take_in(node, self._disks[node])
            except AuthenticationFailed as error:
                self._believed.discard(node)
                self.refused(node, error.text)
                stream.refuse(error.text)

    def client_address(self, node: str) -> str:
        """Where a node's clients go, as it said; empty = not known."""
        return self._client_address() if node == self.node_id else self._client_addresses.get(node, "")

    @property
    def connected(self) -> list[str]:
        """All with whom there is a stream, believed or not, of this cluster or not."""
        return list(self._streams)

    def is_connected(self, node: str) -> bool:
        """Whether there is a stream with the node, from the disk that counts as its own."""
        return node in self._streams and node in self._believed

    def disk_of(self, node: str) -> str:
        """The disk with which a node is connected and believed; this node's own; empty = not known."""
        if node == self.node_id:
            return _named(*self._disk)
        return self._disks[node] if self.is_connected(node) else ""

    def send(self, peer: str, message: Message) -> None:
        stream = self._streams.get(peer)
        if stream is not None:
            stream.send(pack_message(message))

    async def open_tunnel(self, node: str, visitor: asyncio.Protocol) -> None:
        """Connect to a peer on behalf of `visitor`, who takes the connection over. Raises BrokerUnavailable."""
        peer = self._peers.get(node)
        if peer is None or self._is_closed:
            raise BrokerUnavailable(f"{node} is no node of this cluster, or its address is not known")
        failures = []
        for address in self._places(node, peer.address):
            try:
                stream = await self._dial(node, address, visitor)
                await stream.ended()
            except (OSError, ValueError) as error:
                failures.append(f"{node} at {address} cannot be reached: {error}")
                continue
            if stream.is_handed_over:
                return
            failures.append(f"{node} at {address} did not let this node in")
        raise BrokerUnavailable("; ".join(failures))

    async def missing_at(self, node: str, address: str) -> str:
        """Why the node is not to be found at an address; empty = somebody there has proved to be it."""
        try:
            stream = await self._dial(node, address, _Knock())
            await stream.ended()
        except (OSError, ValueError) as error:
            return str(error)
        return "" if stream.proven == node else stream.reason

    def _places(self, node: str, address: str) -> list[str]:
        """Where to dial a node: where it was dialled last, then by the log's word, then by the file's."""
        places = dict.fromkeys((address, self._by_file.get(node, address)))
        return sorted(places, key=lambda place: place != self._dialled.get(node))

    async def close(self) -> None:
        """Hang up. Calling it twice is allowed."""
        self._is_closed = True
        tasks = [peer.dialler for peer in self._peers.values()]
        self._peers.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        streams = list(self._open)
        for stream in streams:
            stream.abort()
        await asyncio.gather(*(stream.ended() for stream in streams))
        if self._server is not None:
            await self._server.wait_closed()

    async def _dial_for_ever(self, node: str, address: str) -> None:
        shortest, longest = REDIAL_SECONDS
        pause = shortest if node > self.node_id else longest
        now = asyncio.get_running_loop().time
        seen_at, patience = now(), FIRST_DIAL_SECONDS
        places = deque(self._places(node, address))
        while True:
            self._dialled[node] = places[0]
            stream = self._streams.get(node)
            if stream is None and node < self.node_id:
                await asyncio.sleep(patience)
                stream, patience = self._streams.get(node), longest
            dialled_at, reason = now(), None
            try:
                stream = stream or await self._dial(node, places[0], None)
                if await stream.ended():
                    seen_at = now()
                    if seen_at - dialled_at >= STEADY_SECONDS:
                        pause = shortest
                else:
                    reason = stream.reason
            except (OSError, ValueError) as error:
                reason = str(error)
            if reason is not None:
                self._missed(node, places[0], reason, now() - seen_at)
                places.rotate(-1)
            await asyncio.sleep(pause)
            pause = min(2 * pause, longest)

    def _missed(self, node: str, address: str, reason: str, seconds: float) -> None:
        if seconds >= UNREACHABLE_SECONDS:
            text = f"{node} at {address} cannot be reached for {seconds:.0f} s: {reason}"
            self._news.warn("peer_unreachable", node, text, lines_max=1, peer=node)

    async def _dial(self, node: str, address: str, visitor: asyncio.Protocol | None) -> PeerConnection:
        """Raises OSError, ValueError for a host's name that cannot be one."""
        host, _, port = address.rpartition(":")
        stream = PeerConnection(self, dials=node, visit=visitor)
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                await asyncio.get_running_loop().create_connection(
                    lambda: stream,
                    host.strip("[]"),
                    int(port),
                    ssl=self.security.client,
                    ssl_handshake_timeout=HANDSHAKE_SECONDS if self.security.client else None,
                )
        except TimeoutError:
            stream.give_up()
            raise OSError(f"nobody answered within {HANDSHAKE_SECONDS:g} s") from None
        except BaseException:
            stream.give_up()
            raise
        return stream

    # ------------------------------------------------------------ for streams

    def hello(self, target: str, purpose: ConnectionPurpose) -> PeerHello:
        uuid, generation = self._disk
        nonce = make_nonce(self._versions())
        return PeerHello(self.node_id, uuid, generation, target, self._client_address(), nonce, purpose)

    def admit(self, stream: PeerConnection) -> bool:
        """Whether a new connection may begin to prove itself."""
        self._open.add(stream)
        # One that was accepted just before the port was closed would keep the server waiting for it.
        if self._is_closed:
            return False
        if not stream.is_dialled:
            if len(self._strangers) >= UNAUTHENTICATED_MAX:
                self._make_room()
            self._strangers[stream] = None
        return True

    def _make_room(self) -> None:
        held = Counter(stranger.host for stranger in self._strangers)
        greediest = max(held, key=held.__getitem__)
        oldest = next(stranger for stranger in self._strangers if stranger.host == greediest)
        self._news.warn(
            "port_crowded",
            greediest,
            f"{UNAUTHENTICATED_MAX} connections have not proved themselves, {held[greediest]} of them from {greediest}: "
            "its oldest is let go",
            lines_max=1,
        )
        del self._strangers[oldest]
        oldest.abort()

    def refused(self, whom: str, text: str) -> None:
        """What came over a stream was not believed. whom: the peer, or where the stranger is."""
        if whom in self._peers:
            self.refusals[whom] = f"{whom} is not let in: {text}"
        self._news.warn("peer_refused", whom, f"{whom}: {text}")

    def check(self, hello: PeerHello) -> None:
        """Raises AuthenticationFailed unless this hello is meant for us, from a disk that is let in: see `trust`."""
        if hello.target != self.node_id or hello.node_id == self.node_id:
            raise AuthenticationFailed(
                f"{hello.node_id} looks for {hello.target}, and this is {self.node_id}"
            )
        self._check_version(hello.node_id, advertised_versions(hello))
        self._check_disk(hello.node_id, _disk_of(hello))

    def _check_version(self, node: str, versions: PeerVersions) -> None:
        if versions.supported < self._cluster_version():
            raise AuthenticationFailed(
                f"the cluster is at version {self._cluster_version()}, but {node} supports only up to"
                f" {versions.supported}; upgrade {node}"
            )

    def joined(self, stream: PeerConnection, hello: PeerHello) -> int:
        """The stream is the peer's now; its epoch."""
        peer = hello.node_id
        older = self._streams.pop(peer, None)
        if older is not None:
            older.abort()
        self._strangers.pop(stream, None)
        self._epoch += 1
        self._streams[peer] = stream
        self.peer_versions[peer] = advertised_versions(hello)
        self._client_addresses[peer] = hello.client_address
        self._disks[peer] = disk = _disk_of(hello)
        self._take_in(peer, disk)
        self._news.info("peer_connected", peer, f"{peer} is connected", peer=peer, epoch=self._epoch)
        self._ears.connected(peer, self._epoch, disk)
        return self._epoch

    def _take_in(self, peer: str, disk: str) -> None:
        """Raises AuthenticationFailed."""
        if self._check_disk(peer, disk):
            self._believed.add(peer)
        else:
            self._believed.discard(peer)
            _log.debug(
                "peer_unbelieved", f"{peer} is followed, and not counted before the log says who it is"
            )

    def visited(self, hello: PeerHello) -> asyncio.Protocol:
        """Raises AuthenticationFailed for a node that is not among the peers, BrokerUnavailable when nobody is in."""
        if hello.node_id not in self._peers:
            raise AuthenticationFailed(f"{hello.node_id} is no node of this cluster")
        if self.on_tunnel is None or self._is_closed:
            raise BrokerUnavailable("this node takes no visits now")
        return self.on_tunnel(hello.node_id)

    def received(self, peer: str, epoch: int, frame: bytes) -> None:
        message = unpack_message(frame)
        if type(message) is Refusal:
            self._was_refused(peer, message.text)
        elif self.refusals and type(message) not in (
            WallTime,
            StateDigest,
        ):  # which strangers are told as well
            self.refusals.pop(peer, None)
        self._late_beats.heard(peer, message)
        self._ears.receive(peer, epoch, message)

    def receiving(self, peer: str, epoch: int) -> None:
        beat = self._late_beats.again(peer)
        if beat is not None:
            self._ears.receive(peer, epoch, beat)

    def _was_refused(self, peer: str, text: str) -> None:
        self.refusals[peer] = told = f"{peer} does not let this node in: {text}"
        # By the words, not by the peer: they are repeated with every connection, and others are news.
        self._news.warn("refused_by_peer", told, told, lines_max=1, peer=peer)

    def left(self, stream: PeerConnection, peer: str, epoch: int) -> None:
        self._open.discard(stream)
        self._strangers.pop(stream, None)
        if peer:
            if self._streams.get(peer) is stream:
                del self._streams[peer]
            self._news.info("peer_disconnected", peer, f"{peer} is disconnected", peer=peer, epoch=epoch)
            self._ears.disconnected(peer, epoch)


class _Knock(asyncio.Protocol):
    """A visitor who only wants to know who opens."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


def _disk_of(hello: PeerHello) -> str:
    return _named(hello.node_uuid, hello.generation)


def _named(uuid: str, generation: int) -> str:
    return f"{uuid}/{generation}"
