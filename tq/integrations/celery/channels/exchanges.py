"""AMQP-style routing. Durable bindings are in the key-value store; everything else uses topics."""

import json
import logging
import re
import time
from functools import lru_cache
from typing import NamedTuple

from tq import Client
from tq.integrations.celery.messages.envelope import Envelope, encode

CACHE_SECONDS = 1.0
"""How long the bindings of an exchange are reused for transient messages, such as events."""
CALL_SECONDS = 10.0
TRANSIENT = 1
"""AMQP's delivery mode for messages that may be lost."""

log = logging.getLogger("tq.celery")


class Binding(NamedTuple):
    exchange: str
    exchange_type: str
    routing_key: str
    queue: str

    def matches(self, routing_key: str) -> bool:
        if self.exchange_type == "topic":
            return _pattern(self.routing_key).fullmatch("." + routing_key) is not None
        return self.exchange_type == "fanout" or routing_key == self.routing_key


def is_mailbox(exchange: str) -> bool:
    """Whether the exchange carries remote control commands or their replies."""
    return exchange.endswith(".pidbox")


def topic_of(exchange: str, routing_key: str) -> str:
    """Return the topic of a message.

    Subscribers filter by routing key, except that each client has its own topic for replies.
    """
    is_reply = is_mailbox(exchange) and exchange.startswith("reply.")
    return f"celery:{exchange}:{routing_key}" if is_reply else f"celery:{exchange}"


class Exchanges:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._cached: dict[str, tuple[float, list[Binding]]] = {}

    def bind(self, binding: Binding) -> None:
        field = _field(binding.routing_key, binding.queue)
        self._client.kv.put(
            _key(binding.exchange), binding.exchange_type.encode(), field=field, call_timeout=CALL_SECONDS
        )
        self._cached.pop(binding.exchange, None)

    def unbind(self, exchange: str, routing_key: str, queue: str) -> None:
        self._client.kv.delete(_key(exchange), field=_field(routing_key, queue), call_timeout=CALL_SECONDS)
        self._cached.pop(exchange, None)

    def delete(self, exchange: str) -> None:
        self._client.kv.delete(_key(exchange), call_timeout=CALL_SECONDS)
        self._cached.pop(exchange, None)

    def has_binding(self, queue: str) -> bool:
        """Whether any exchange routes to the queue. It reads every binding."""
        keys = [each.key for each in self._client.kv.keys(_key(""), call_timeout=CALL_SECONDS)]
        items = self._client.kv.items(keys, call_timeout=CALL_SECONDS)
        return any(json.loads(item.field)[1] == queue for item in items)

    def route(self, envelope: Envelope) -> list[str]:
        """Publish to any connected subscribers, and return the matching durable queues."""
        exchange, routing_key = envelope.exchange, envelope.routing_key
        if not exchange:
            return [routing_key]
        is_task = "task" in envelope.headers
        may_be_stale = not is_task and envelope.properties.get("delivery_mode") == TRANSIENT
        bindings = [] if is_mailbox(exchange) else self._bindings(exchange, may_be_stale)
        matched = [each for each in bindings if each.matches(routing_key)]
        if not (is_task and matched) or matched[0].exchange_type == "fanout":
            topic = topic_of(exchange, routing_key)
            receivers = self._client.topics.publish(topic, encode(envelope), call_timeout=CALL_SECONDS)
            if is_task and not matched and not receivers:
                text = "task %s was dropped: no queue is bound to exchange %r for routing key %r"
                log.warning(text, envelope.headers["task"], exchange, routing_key)
        return sorted({each.queue for each in matched})

    def _bindings(self, exchange: str, may_be_stale: bool) -> list[Binding]:
        now_s = time.monotonic()
        if may_be_stale and (cached := self._cached.get(exchange)) and now_s < cached[0]:
            return cached[1]
        items = self._client.kv.items(_key(exchange), call_timeout=CALL_SECONDS)
        bindings = [Binding(exchange, item.value.decode(), *json.loads(item.field)) for item in items]
        if may_be_stale:
            self._cached[exchange] = (now_s + CACHE_SECONDS, bindings)
        return bindings


def _key(exchange: str) -> str:
    return f"celery:bindings:{exchange}"


def _field(routing_key: str, queue: str) -> str:
    return json.dumps([routing_key, queue])


@lru_cache(1024)
def _pattern(binding_key: str) -> re.Pattern[str]:
    """Compile AMQP's wildcards, for a routing key with a leading dot: `*` is one word and `#` any number."""
    wildcards = {"*": r"\.[^.]+", "#": r"(?:\..*)?"}
    return re.compile(
        "".join(wildcards.get(word, r"\." + re.escape(word)) for word in binding_key.split("."))
    )
