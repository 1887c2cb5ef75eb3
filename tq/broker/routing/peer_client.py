"""One connection to another node, in tq's own protocol, over a visit that both sides have proved themselves for.

Everything happens on the loop; what is asked in one turn leaves in one write. Every request is answered exactly once:
with the node's reply, or, when the link ends first, with what that means for it.

Connections from this node to others, to ask in the name of its clients: `link` is one, this keeps one per peer.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, Task
from collections.abc import Callable
from typing import cast

from tq.broker.backend import Answer
from tq.broker.routing.cluster_view import ClusterView
from tq.errors import BrokerUnavailable, OutcomeUnknown, TqError
from tq.messages import Ping, Push, Reply, Request
from tq.protocol.connection import Connection, Role
from tq.protocol.events import CloseReceived, Event, Failed, PushReceived, ReplyReceived, Welcomed
from tq.version import VERSION

PING_SECONDS = 1.0
"""How often a silent link is asked whether anybody is there."""
MISSED_PINGS_MAX = 3
"""So many without a word end the link."""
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
    ) -> None:
        """name: this node's. on_ended: called once, after everything that waited was answered."""
        self.peer = peer
        self._name = name
        self._on_push = on_push
        self._on_ended = on_ended
        self._loop = asyncio.get_running_loop()
        self._core = Connection(Role.PEER)
        self._transport: asyncio.Transport | None = None
        self._unsent: list[tuple[Request, Answer]] = []
        self._awaited: dict[int, Answer] = {}
        self._beat_timer: asyncio.TimerHandle | None = None
        self._silent_beats = 0
        self._flush_due = False
        self._is_over = False

    def request(self, request: Request, answer: Answer) -> None:
        """Ask. answer: the reply or error of the node; BrokerUnavailable when it was not sent, OutcomeUnknown when it
        was and no answer came back."""
        if self._is_over:
            answer(self._gone())
        elif self._core.is_open:
            self._send(request, answer)
        elif len(self._unsent) >= UNSENT_MAX:
            answer(BrokerUnavailable(f"too many requests wait for the connection to {self.peer}"))
        else:
            self._unsent.append((request, answer))

    def close(self) -> None:
        """Hang up. What waits is answered now. Calling it twice is allowed."""
        self.fail(self._gone())

    def fail(self, error: TqError) -> None:
        """The link is over, for this reason."""
        if self._is_over:
            return
        self._is_over = True
        if self._beat_timer is not None:
            self._beat_timer.cancel()
        if self._transport is not None:
            self._transport.abort()
        unsent, self._unsent = self._unsent, []
        awaited, self._awaited = self._awaited, {}
        for _, answer in unsent:
            answer(BrokerUnavailable(error.text))
        for answer in awaited.values():
            answer(OutcomeUnknown(f"the connection to {self.peer} was lost before it answered: {error.text}"))
        self._on_ended(self)

    # ------------------------------------------------------------ called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._is_over:
            self._transport.abort()
            return
        self._core.start_hello("client", name=self._name, software=f"tq {VERSION}")
        self._flush()
        self._beat_timer = self._loop.call_later(PING_SECONDS, self._beat)

    def connection_lost(self, error: Exception | None) -> None:
        self.fail(self._gone())

    def data_received(self, data: bytes) -> None:
        self._silent_beats = 0
        for event in self._core.receive(data):
            self._take(event)
            if self._is_over:
                return
        self._flush()

    # ------------------------------------------------------------ inside

    def _take(self, event: Event) -> None:
        if isinstance(event, ReplyReceived):
            self._awaited.pop(event.request_id)(event.reply)
        elif isinstance(event, PushReceived):
            self._on_push(event.push)
        elif isinstance(event, Welcomed):
            unsent, self._unsent = self._unsent, []
            for request, answer in unsent:
                self._send(request, answer)
        elif isinstance(event, CloseReceived):
            self.fail(event.error or self._gone())
        elif isinstance(event, Failed):
            self.fail(event.error)

    def _send(self, request: Request, answer: Answer) -> None:
        try:
            request_id = self._core.send_request(request)
        except TqError as error:
            answer(error)
            return
        self._awaited[request_id] = answer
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

    def _beat(self) -> None:
        self._silent_beats += 1
        if self._silent_beats > MISSED_PINGS_MAX:
            self.fail(
                BrokerUnavailable(f"{self.peer} has said nothing for {MISSED_PINGS_MAX * PING_SECONDS:g} s")
            )
            return
        self._beat_timer = self._loop.call_later(PING_SECONDS, self._beat)
        if self._core.is_open:
            self._send(Ping(), _heard)

    def _gone(self) -> BrokerUnavailable:
        return BrokerUnavailable(f"the connection to {self.peer} is gone")


def _heard(reply: Reply | TqError) -> None:
    """That there was an answer is all that counts."""


class PeerClients:
    def __init__(self, seat: ClusterView) -> None:
        self._seat = seat
        self._shared: dict[str, PeerClient] = {}
        self._opening: set[Task[None]] = set()
        self._is_closed = False
        self.on_push: Callable[[str, Push], None] = _unheard
        """Told what comes unasked over a shared link, and from which peer."""
        self.on_ended: Callable[[str], None] = _unnoticed
        """Told that the shared link to a peer is over."""

    def request(self, peer: str, request: Request, answer: Answer) -> None:
        """Ask a peer over the link that all share. answer is called once; see `PeerLink.request`."""
        link = self._shared.get(peer)
        if link is None:
            link = self._shared[peer] = self.open(
                peer,
                on_push=lambda push: self.on_push(peer, push),
                on_ended=lambda ended: self._shared_ended(peer, ended),
            )
        link.request(request, answer)

    async def call(self, peer: str, request: Request, seconds: float) -> Reply:
        """The same for somebody who awaits. Raises the error, BrokerUnavailable when none comes in time."""
        waiter: Future[Reply | TqError] = asyncio.get_running_loop().create_future()

        def answer(reply: Reply | TqError) -> None:
            if not waiter.done():
                waiter.set_result(reply)

        self.request(peer, request, answer)
        try:
            async with asyncio.timeout(seconds):
                reply = await waiter
        except TimeoutError:
            raise BrokerUnavailable(f"{peer} does not answer") from None
        if isinstance(reply, TqError):
            raise reply
        return reply

    def open(
        self, peer: str, *, on_push: Callable[[Push], None], on_ended: Callable[[PeerClient], None]
    ) -> PeerClient:
        """A link of one's own. It takes requests at once; those wait until it is connected."""
        link = PeerClient(self._seat.node_id, peer, on_push=on_push, on_ended=on_ended)
        if self._is_closed:
            link.close()
            return link
        task = asyncio.get_running_loop().create_task(self._connect(link))
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)
        return link

    def drop(self, but: str = "") -> None:
        """Close the shared links, but for the one to this peer: what waits for an answer there gets its error now."""
        for peer in [peer for peer in self._shared if peer != but]:
            self._shared.pop(peer).close()

    def close(self) -> None:
        self._is_closed = True
        for task in self._opening:
            task.cancel()
        self.drop()

    async def _connect(self, link: PeerClient) -> None:
        try:
            await self._seat.open_tunnel(link.peer, link)
        except TqError as error:
            link.fail(error)
        except asyncio.CancelledError:
            link.fail(BrokerUnavailable("the broker is stopping"))
            raise

    def _shared_ended(self, peer: str, link: PeerClient) -> None:
        if self._shared.get(peer) is link:
            del self._shared[peer]
        self.on_ended(peer)


def _unheard(peer: str, push: Push) -> None:
    """Nobody watches over shared links yet."""


def _unnoticed(peer: str) -> None:
    """The same."""
