"""Which client addresses a broker without API keys serves."""

from enum import IntEnum
from functools import lru_cache
from ipaddress import IPv6Address, ip_address, ip_network

_PRIVATE_NETWORKS = tuple(
    ip_network(each)
    for each in (
        *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16"),
        *("fc00::/7", "fe80::/10"),
    )
)
ADDRESSES_CACHED = 4_096


class Reach(IntEnum):
    """Which client addresses a broker without API keys serves. Each value includes those before it."""

    LOOPBACK = 0
    """Only clients on this host, which is the default."""
    PRIVATE_NETWORKS = 1
    """Clients in private networks, if `broker.host` is given."""
    EVERYONE = 2
    """Any client, if `auth.enabled` is given, or clients need certificates."""


@lru_cache(ADDRESSES_CACHED)
def reach_of(host: str) -> Reach:
    """Return the narrowest reach that includes an IP address. No name but `localhost` is resolved."""
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return Reach.LOOPBACK if host.lower() == "localhost" else Reach.EVERYONE
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        address = address.ipv4_mapped
    if address.is_loopback:
        return Reach.LOOPBACK
    return Reach.PRIVATE_NETWORKS if any(address in each for each in _PRIVATE_NETWORKS) else Reach.EVERYONE
