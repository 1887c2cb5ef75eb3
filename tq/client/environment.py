"""The broker that the environment names, for clients and Apps that are given none."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from tq.model.credentials import ApiKey, mask_address, optional_key
from tq.model.parsing import Location, parse_location

if TYPE_CHECKING:
    from ssl import SSLContext

DEFAULT_BROKER = "127.0.0.1:6379"


def address_of_environment(env: Mapping[str, str]) -> str:
    return mask_address(env.get("TQ_BROKER_ADDR", "")) or DEFAULT_BROKER


def key_of_environment(env: Mapping[str, str]) -> ApiKey | None:
    return optional_key(env.get("TQ_API_KEY"), "TQ_API_KEY")


def connection_of(
    addresses: str | Sequence[str] | None, api_key: str | None, tls: SSLContext | bool | None
) -> tuple[Location, ApiKey, SSLContext | None]:
    """Complete a client's arguments. The environment's key is only for the environment's broker."""
    from tq.client.tls import client_context, context_of_environment  # deferred: an App may never connect

    if addresses is None:
        addresses = address_of_environment(os.environ)
        api_key = api_key or key_of_environment(os.environ)
        tls = context_of_environment(os.environ) if tls is None else tls
    return parse_location(addresses), ApiKey(api_key or ""), client_context() if tls is True else tls or None
