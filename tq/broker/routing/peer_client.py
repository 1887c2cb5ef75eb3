"""Client connections to other nodes, over authenticated tunnels.

Requests made in one loop iteration share a write. Each gets exactly one reply, or an error if the connection
ends first.
"""

import asyncio
from asyncio import Task
from collections.abc import Callable, Container
from functools import partial
from typing import cast

from tq.broker.awaiting import awaited
from tq.broker.backend import ReplyCallback
from tq.broker.routing.cluster_view import ClusterView
from tq.errors import BrokerUnavailable, OutcomeUnknown, TqError
from tq.messages import Ping, Push, Reply, Request
from tq.protocol.connection import Connection, Role
from tq.protocol.events import CloseReceived, Event, Failed, PushReceived, ReplyReceived, Welcomed
from tq.version import VERSION

PING_SECONDS = 1.0
MISSED_PINGS_MAX = 3
"""After how many ping intervals without data the connection to a peer is closed."""
UNSENT_MAX = 10_000
"""Requests that wait for the connection to be made."""


class PeerClient(asyncio.Protocol):
    def __init__(
        self,
        name: str,
        peer: str,
        *,
        on_push: Callable[[Push], None],
        on_ended: Callable[[PeerClient], None],
        namespace: str = "",
    ) -> None:
        """Prepare a client of a peer.

        name: this node's id. on_ended: called once, after all pending requests have failed.
        """
        self._namespace = namespace
        self.peer = peer
        self._name = name
        self._on_push = on_push
        self._on_ended = on_ended
        self._loop = asyncio.get_running_loop()
        self._core = Connection(Role.PEER)
        self._transport: asyncio.Transport | None = None
        self._unsent: list[tuple[Request, ReplyCallback]] = []
        self._awaited: dict[int, tuple[type[Request], ReplyCallback]] = {}
        self._ping_timer: asyncio.TimerHandle | None = None
        self._missed_pings = 0
        self._flush_due = False
        self._is_over = False

    def request(self, request: Request, on_reply: ReplyCallback) -> None:
        """Send a request. On a disconnect it fails with BrokerUnavailable if unsent, else OutcomeUnknown."""
        if self._is_over:
            on_reply(self._gone())
        elif self._core.is_open:
            self._send(request, on_reply)
        elif len(self._unsent) >= UNSENT_MAX:
            on_reply(BrokerUnavailable(f"too many requests wait for the connection to {self.peer}"))
        else:
            self._unsent.append((request, on_reply))

    def abandon(self, repeatable: Container[type[Request]]) -> None:
        """Fail the unsent requests, and the sent ones of these types. Others still await their replies."""
        text = f"{self.peer} is silent, and another node leads now"
        unsent, self._unsent = self._unsent, []
        sent = {key: on_reply for key, (kind, on_reply) in self._awaited.items() if kind in repeatable}
        self._awaited.update(dict.fromkeys(sent, (Ping, _ignore_reply)))
        for on_reply in sent.values():
            on_reply(OutcomeUnknown(text))
        for _, on_reply in unsent:
            on_reply(BrokerUnavailable(text))

    def close(self) -> None:
        """Close the connection and fail pending requests. Idempotent."""
        self.fail(self._gone())

    def fail(self, error: TqError) -> None:
        """Close the connection with this reason."""
        if self._is_over:
            return
        self._is_over = True
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        if self._transport is not None:
            self._transport.abort()
        unsent, self._unsent = self._unsent, []
        awaited, self._awaited = self._awaited, {}
        for _, on_reply in unsent:
            on_reply(BrokerUnavailable(error.text))
        for _, on_reply in awaited.values():
            on_reply(
                OutcomeUnknown(f"the connection to {self.peer} was lost before it answered: {error.text}")
            )
        self._on_ended(self)

    # ------------------------------------------------------------ called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._is_over:
            self._transport.abort()
            return
        self._core.start_hello("client", name=self._name, software=f"tq {VERSION}", namespace=self._namespace)
        self._flush()
        self._ping_timer = self._loop.call_later(PING_SECONDS, self._on_timer)

    def connection_lost(self, error: Exception | None) -> None:
        self.fail(self._gone())

    def data_received(self, data: bytes) -> None:
        self._missed_pings = 0
        for event in self._core.receive(data):
            self._take(event)
            if self._is_over:
                return
        self._flush()

    # ------------------------------------------------------------ internals

    def _take(self, event: Event) -> None:
        if isinstance(event, ReplyReceived):
            _, on_reply = self._awaited.pop(event.request_id)
            on_reply(event.reply)
        elif isinstance(event, PushReceived):
            self._on_push(event.push)
        elif isinstance(event, Welcomed):
            unsent, self._unsent = self._unsent, []
            for request, on_reply in unsent:
                self._send(request, on_reply)
        elif isinstance(event, CloseReceived):
            self.fail(event.error or self._gone())
        elif isinstance(event, Failed):
            self.fail(event.error)

    def _send(self, request: Request, on_reply: ReplyCallback) -> None:
        try:
            request_id = self._core.send_request(request)
        except TqError as error:
            on_reply(error)
            return
        self._awaited[request_id] = (type(request), on_reply)
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        if self._is_over:
            return
        data = self._core.data_to_send()
        if data and self._transport is not None:
            self._transport.write(data)

    def _on_timer(self) -> None:
        self._missed_pings += 1
        if self._missed_pings > MISSED_PINGS_MAX:
            self.fail(
                BrokerUnavailable(f"{self.peer} has not responded for {MISSED_PINGS_MAX * PING_SECONDS:g} s")
            )
            return
        self._ping_timer = self._loop.call_later(PING_SECONDS, self._on_timer)
        if self._core.is_open:
            self._send(Ping(), _ignore_reply)

    def _gone(self) -> BrokerUnavailable:
        return BrokerUnavailable(f"the connection to {self.peer} is closed")


def _ignore_reply(reply: Reply | TqError) -> None:
    """Discard a reply.

    For an abandoned request, and for a ping: receiving any data already resets the ping counter.
    """


class PeerClients:
    def __init__(self, cluster: ClusterView, namespace: str = "") -> None:
        """Start without clients. namespace: that of every request; empty for `default`."""
        self._namespace = namespace
        self._cluster = cluster
        self._shared: dict[str, PeerClient] = {}
        self._opening: set[Task[None]] = set()
        self._is_closed = False
        self.on_push: Callable[[str, Push], None] = lambda peer, push: None
        """Receives (peer, push) from the shared connections."""
        self.on_ended: Callable[[str], None] = lambda peer: None
        """Called when the shared connection to a peer ends."""

    def request(self, peer: str, request: Request, on_reply: ReplyCallback) -> None:
        """Send over the peer's shared connection; see `PeerClient.request`."""
        client = self._shared.get(peer)
        if client is None:
            client = self._shared[peer] = self.open(
                peer,
                on_push=lambda push: self.on_push(peer, push),
                on_ended=lambda ended: self._shared_ended(peer, ended),
            )
        client.request(request, on_reply)

    async def call(self, peer: str, request: Request, seconds: float) -> Reply:
        """Send a request and await its reply. Raises its error, or BrokerUnavailable on timeout."""
        try:
            async with asyncio.timeout(seconds):
                return await awaited(partial(self.request, peer, request))
        except TimeoutError:
            raise BrokerUnavailable(f"{peer} did not reply in time") from None

    def open(
        self, peer: str, *, on_push: Callable[[Push], None], on_ended: Callable[[PeerClient], None]
    ) -> PeerClient:
        """Open a dedicated connection. It queues requests until it is established."""
        client = PeerClient(
            self._cluster.node_id, peer, on_push=on_push, on_ended=on_ended, namespace=self._namespace
        )
        if self._is_closed:
            client.close()
            return client
        task = asyncio.get_running_loop().create_task(self._connect(client))
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)
        return client

    def abandon(self, peer: str, repeatable: Container[type[Request]]) -> None:
        """Apply `PeerClient.abandon` to the peer's shared connection, if there is one."""
        if (client := self._shared.get(peer)) is not None:
            client.abandon(repeatable)

    def drop(self, but: str = "") -> None:
        """Close every shared connection except the one to `but`, failing their pending requests."""
        for peer in [peer for peer in self._shared if peer != but]:
            self._shared.pop(peer).close()

    def close(self) -> None:
        self._is_closed = True
        for task in self._opening:
            task.cancel()
        self.drop()

    async def _connect(self, client: PeerClient) -> None:
        try:
            await self._cluster.open_tunnel(client.peer, client)
        except TqError as error:
            client.fail(error)
        except asyncio.CancelledError:
            client.fail(BrokerUnavailable("the broker is stopping"))
            raise

    def _shared_ended(self, peer: str, client: PeerClient) -> None:
        if self._shared.get(peer) is client:
            del self._shared[peer]
        self.on_ended(peer)
