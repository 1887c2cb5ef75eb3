"""Checks that there is a broker, for programs that give up on that sooner than on a call."""

from __future__ import annotations

from tq.client.sync import Client
from tq.dialling.lookups import look_up_ahead


def reach_broker(client: Client, connect_timeout_s: float | None) -> None:
    """Ping a broker. As with the client's `connect_timeout`, a slow DNS lookup does not use up the time."""
    if routes := client._pool().routes_to_dial():
        look_up_ahead(*routes)
    client.ping(call_timeout=connect_timeout_s)
