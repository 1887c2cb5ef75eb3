"""The hosts of a deployment and their node ids."""

import re
from collections import Counter
from ipaddress import IPv4Address

from tq.admin.deployment.errors import InitFailed

NODES_MAX = 15
"""The most peers that a configuration can list."""
NODE_ID_CHARS_MAX = 64
_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_HOST = re.compile(rf"(?=.{{1,253}}\Z)({_LABEL}\.)*{_LABEL}")


def parse_hosts(text: str) -> list[str]:
    """Parse host names or IPv4 addresses, separated by commas or spaces. Raises InitFailed."""
    hosts = text.replace(",", " ").lower().split()
    if not 1 <= len(hosts) <= NODES_MAX:
        raise InitFailed(f"expected 1 to {NODES_MAX} hosts, got {len(hosts)}")
    for host in hosts:
        _check(host)
    for node_id, count in Counter(map(node_id_of, hosts)).items():
        if count > 1:
            raise InitFailed(f"{node_id} is listed {count} times")
    return hosts


def parse_proxies(text: str) -> list[str]:
    """Like `parse_hosts`, but there may be none."""
    return parse_hosts(text) if text.strip() else []


def node_id_of(host: str) -> str:
    return host[:NODE_ID_CHARS_MAX]


def address_of(host: str) -> IPv4Address | None:
    """Return a host's IP address, or None for a host name."""
    try:
        return IPv4Address(host)
    except ValueError:
        return None


def _check(host: str) -> None:
    if "@" in host:
        raise InitFailed(f"{host!r} has a user name; give it to deploy.sh instead")
    if host.count(":") > 1:
        raise InitFailed(f"{host!r} is an IPv6 address; use a host name or an IPv4 address")
    if ":" in host:
        raise InitFailed(f"{host!r} has a port or a scheme; list only hosts, and set ports in cluster.yaml")
    address = address_of(host)
    is_bad_address = address.is_unspecified if address else host.rpartition(".")[2].isdigit()
    if is_bad_address or not _HOST.fullmatch(host):
        raise InitFailed(f"{host!r} is not a host name or an IPv4 address")
