"""Two ends of a connection, joined in memory."""

from typing import NamedTuple

import msgpack

from tq.model.limits import PROTOCOL_VERSION
from tq.protocol.connection import Connection, Role
from tq.protocol.encoder import Encoder
from tq.protocol.events import Event, RequestRefused
from tq.protocol.frames import frame
from tq.protocol.operations import FrameType


class Pair(NamedTuple):
    broker: Connection
    peer: Connection

    def to_broker(self) -> list[Event]:
        """Deliver the peer's output."""
        return self.broker.receive(self.peer.data_to_send())

    def to_peer(self) -> list[Event]:
        """Deliver the broker's output."""
        return self.peer.receive(self.broker.data_to_send())


def new_pair(encoder: Encoder | None = None, *, version: int = PROTOCOL_VERSION) -> Pair:
    """Return a pair before the handshake. `encoder` is the broker's."""
    return Pair(Connection(Role.BROKER, encoder), Connection(Role.PEER, version=version))


def open_pair(encoder: Encoder | None = None, *, version: int = PROTOCOL_VERSION) -> Pair:
    """Return a pair after the handshake."""
    pair = new_pair(encoder, version=version)
    pair.peer.start_hello("worker", "key", "w1")
    pair.to_broker()
    pair.broker.accept_hello("node1")
    pair.to_peer()
    return pair


def body(message: bytes) -> bytes:
    """The body of one frame."""
    return message[5:]


def refusal_of(pair: Pair, kind: int, content: bytes) -> str:
    """Assert that the bytes get a NACK and the connection stays open, and return the error text."""
    (event,) = pair.broker.receive(frame(kind, content))
    assert isinstance(event, RequestRefused) and event.request_id == 1
    nack = pair.broker.data_to_send()
    assert nack[4] == FrameType.NACK and msgpack.unpackb(body(nack))[0] == 1
    assert pair.broker.is_open
    return event.error.text
