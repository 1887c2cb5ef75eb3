"""Messages of topics: publish and subscribe through the leader, unstored and at most once."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.model import limits
from tq.model.bounds import Bounds

_Topic: TypeAlias = Annotated[str, Bounds(1, limits.TEXT_CHARS_MAX)]
_Topics: TypeAlias = Annotated[tuple[_Topic, ...], Bounds(0, limits.NAMES_MAX)]


class Publish(NamedTuple):
    """Send a message to the topic's current subscribers."""

    topic: _Topic
    payload: Annotated[bytes, Bounds(0, limits.TOPIC_PAYLOAD_BYTES_MAX)]


class Published(NamedTuple):
    """The result of publishing a message to a topic.

    `receivers` counts the connections for which the message was queued.
    """

    receivers: int


class Subscribe(NamedTuple):
    """Push later messages of these topics to this connection."""

    topics: _Topics


class Unsubscribe(NamedTuple):
    """Stop pushing messages of these topics."""

    topics: _Topics


class TopicMessage(NamedTuple):
    """A published message."""

    topic: str
    payload: bytes
