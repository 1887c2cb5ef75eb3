"""The kombu transport for `tq://` URLs."""

from __future__ import annotations

from functools import cached_property
from itertools import count
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from celery import signals
from kombu.transport import base

from tq import BadRequest, BrokerUnavailable, OutcomeUnknown, QueueFull, RateLimited, __version__
from tq.client.first_contact import look_up_nodes
from tq.integrations.celery.channels import stock_worker
from tq.integrations.celery.channels.channel import Channel
from tq.integrations.celery.channels.declarations import Declarations
from tq.integrations.celery.channels.exchanges import Binding, Exchanges
from tq.integrations.celery.channels.inbox import Inbox
from tq.integrations.celery.channels.priorities import PriorityOrders
from tq.integrations.celery.endpoint import endpoint_of, split_key, with_key
from tq.integrations.celery.queue_order import strategy_of
from tq.integrations.celery.separation import SharedQueueCheck

if TYPE_CHECKING:
    from tq.integrations.celery.channels.poller import QueuePoller

# Celery resolves its transport before it sends `worker_init`, but may create no instance until later.
signals.worker_init.connect(stock_worker.on_worker_init)


class Transport(base.Transport):  # type: ignore[misc]
    """One kombu connection. It has no socket of its own: requests use the process's shared client."""

    driver_type = driver_name = "tq"
    can_parse_url = True  # kombu's parser rejects a list of hosts
    implements = base.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )
    connection_errors = (*base.Transport.connection_errors, BrokerUnavailable, OutcomeUnknown, RateLimited)
    recoverable_connection_errors = (*connection_errors, QueueFull)

    def __init__(self, client: Any, **kwargs: Any) -> None:
        """Create the transport of the kombu Connection `client`. Raises BadRequest for an invalid URL."""
        super().__init__(client, **kwargs)
        if len(client.alt) > 1:
            raise BadRequest(
                "name all nodes in one URL, as in tq://b1:6379,b2:6379, instead of a list of URLs"
            )
        url = client.hostname
        self.endpoint = endpoint_of(url, client.password)
        if client.ssl and not self.endpoint.settings["tls"]:
            raise BadRequest("tq does not read broker_use_ssl; add ?tls=1 to the URL or set TQ_TLS_CA")
        # `celery inspect stats` reports the host name and hides only the password.
        client.hostname, key = split_key(url)
        client.password = unquote(key) or client.password
        self.exchanges = Exchanges(self.endpoint.client)
        self.declarations = Declarations(self.endpoint.client, self.exchanges)
        self.exchange_types: dict[str, str] = {}
        self.bindings: set[Binding] = set()
        self.priorities = PriorityOrders(self.endpoint.client, self.endpoint.priority_order)
        self.queue_strategy = strategy_of(client.transport_options)
        self.shared_queues = SharedQueueCheck(client, self.endpoint.client)
        self.pollers: dict[str, QueuePoller] = {}
        self.channels: set[Channel] = set()
        self._channel_ids = count(1)
        self._hub: Any = None

    @cached_property
    def inbox(self) -> Inbox:
        return Inbox()

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        key = self.client.password
        return with_key(split_key(uri)[0], key if include_password else key and mask)

    def establish_connection(self) -> Transport:
        # Celery's timeout is meant for one node, and a frozen node can use all of it.
        nodes = look_up_nodes(self.endpoint.client)
        timeout_s = self.client.connect_timeout
        self.endpoint.client.ping(call_timeout=timeout_s * nodes if timeout_s else None)
        return self

    def close_connection(self, connection: Transport) -> None:
        self.unregister_from_event_loop(connection, self._hub)
        for channel in list(self.channels):
            channel.close()

    def create_channel(self, connection: Transport) -> Channel:
        channel = Channel(self, next(self._channel_ids))
        self.channels.add(channel)
        return channel

    def close_channel(self, channel: Channel) -> None:
        channel.close()

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        self.inbox.run_one(timeout)

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self.inbox.fileno(), self.inbox.run_ready)

    def unregister_from_event_loop(self, connection: Transport, loop: Any) -> None:
        if self._hub is not None:
            self._hub.remove(self.inbox.fileno())
            self._hub = None
