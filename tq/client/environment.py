"""The broker that the environment names, for clients and Apps that are given none."""

from __future__ import annotations

from collections.abc import Mapping

from tq.credentials import ApiKey, mask_address, optional_key

DEFAULT_BROKER = "127.0.0.1:6379"


def address_of_environment(env: Mapping[str, str]) -> str:
    return mask_address(env.get("TQ_BROKER_ADDR", "")) or DEFAULT_BROKER


def key_of_environment(env: Mapping[str, str]) -> ApiKey | None:
    return optional_key(env.get("TQ_API_KEY"), "TQ_API_KEY")
