"""Queues that exist only while their channel is open: control commands, replies, events and broadcasts."""

import logging
import uuid
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from kombu.exceptions import DecodeError

from tq import Client
from tq.integrations.celery.channels.exchanges import CALL_SECONDS, Binding, topic_of
from tq.integrations.celery.channels.inbox import Inbox
from tq.integrations.celery.messages.envelope import Envelope, decode
from tq.messages import TopicMessage

BUFFERED_MAX = 10_000
"""The most unread messages of a temporary queue. Beyond it, the oldest are dropped."""

log = logging.getLogger("tq.celery")


class TopicQueue:
    """A kombu queue on top of a topic.

    Subscribes when it is bound, because Celery sends a command before it consumes the replies.
    """

    def __init__(self, name: str, client: Client, inbox: Inbox) -> None:
        self._name = name
        self._client = client
        self._inbox = inbox
        self._marker_topic = f"celery:marker:{uuid.uuid4()}"
        self._markers: Inbox | None = None
        self._bindings: frozenset[Binding] = frozenset()
        self._buffer: deque[Envelope] = deque(maxlen=BUFFERED_MAX)
        self._callback: Callable[[Envelope], object] | None = None
        self._has_dropped = False
        self._subscription = client.topics.subscribe((), self._on_message)

    def __len__(self) -> int:
        return len(self._buffer)

    def bind(self, binding: Binding) -> None:
        if binding not in self._bindings:
            self._bindings |= {binding}
            try:
                self._subscription.add(topic_of(binding.exchange, binding.routing_key))
            except BaseException:
                self._bindings -= {binding}
                raise

    def unbind(self, exchange: str, routing_key: str) -> None:
        self._bindings = frozenset(
            each for each in self._bindings if (each.exchange, each.routing_key) != (exchange, routing_key)
        )

    def consume(self, callback: Callable[[Envelope], object] | None) -> None:
        self._callback = callback
        if callback is not None:
            for _ in range(len(self._buffer)):
                self._inbox.post(self._deliver)

    def get(self) -> Envelope | None:
        if not self._buffer:
            self._catch_up()
        return self._buffer.popleft() if self._buffer else None

    def purge(self) -> int:
        count = len(self._buffer)
        self._buffer.clear()
        return count

    def close(self) -> None:
        self._callback = None
        self._subscription.close()

    def _catch_up(self) -> None:
        """Wait for the messages that are on their way, by sending a marker after them."""
        if self._markers is None:
            self._subscription.add(self._marker_topic)
            self._markers = Inbox()
        self._markers.run_ready()  # of a wait that was interrupted
        if self._client.topics.publish(self._marker_topic, b"", call_timeout=CALL_SECONDS):
            with suppress(TimeoutError):  # a reconnect loses the marker, like any message
                self._markers.run_one(CALL_SECONDS)

    def _on_message(self, message: TopicMessage) -> None:
        if self._markers is not None and message.topic == self._marker_topic:
            self._markers.post(lambda: None)
            return
        try:
            envelope = decode(message.payload)
        except DecodeError as error:
            log.warning("a message on topic %r was dropped: %s", message.topic, error)
            return
        if not any(map(partial(_accepts, envelope), self._bindings)):
            return
        is_full = len(self._buffer) == BUFFERED_MAX
        self._buffer.append(envelope)
        if is_full and not self._has_dropped:
            log.warning("queue %r has %d unread messages; dropping the oldest", self._name, BUFFERED_MAX)
            self._has_dropped = True
        elif not is_full and self._callback is not None:
            self._inbox.post(self._deliver)

    def _deliver(self) -> bool:
        if self._callback is None or not self._buffer:
            return False
        self._callback(self._buffer.popleft())
        return True


def _accepts(envelope: Envelope, binding: Binding) -> bool:
    return binding.exchange == envelope.exchange and binding.matches(envelope.routing_key)
