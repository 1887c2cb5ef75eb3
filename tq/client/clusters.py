"""Tells whether the addresses of a repeated `--broker-addr` belong to one cluster."""

import socket
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import combinations
from typing import cast

from tq.client.sync.connection import ClientConnection
from tq.clock import monotonic_s
from tq.errors import BrokerUnavailable, TqError
from tq.messages import Cluster, GetCluster
from tq.model.parsing import Address

PROBE_SECONDS = 1.0
"""How long a broker gets to connect or reply before it is left out of the comparison."""


def mixed_clusters_warning(addresses: Sequence[Address], api_key: str, tls: ssl.SSLContext | None) -> str:
    """Say why requests may not reach the cluster of the first address, or return an empty string."""
    with ThreadPoolExecutor(len(addresses)) as pool:
        found = list(pool.map(partial(_nodes_at, api_key=api_key, tls=tls), addresses))
    known = [(address, nodes) for address, nodes in zip(addresses, found, strict=True) if nodes]
    for (first, first_nodes), (second, second_nodes) in combinations(known, 2):
        if first_nodes.isdisjoint(second_nodes):
            return (
                f"--broker-addr names different clusters: {first} is tried first, and {second} is used if"
                " that fails. A repeated flag adds addresses; to replace them, pass it only once"
            )
    if found[0] is None and known:
        return (
            f"{addresses[0]}, from the last --broker-addr, does not answer, so {known[0][0]} may be used"
            " instead. A repeated flag adds addresses; to replace them, pass it only once"
        )
    return ""


def _nodes_at(address: Address, api_key: str, tls: ssl.SSLContext | None) -> set[tuple[object, ...]] | None:
    """Identify the members of the broker's cluster. None if it is unreachable, and empty if it refuses."""
    try:
        connection = ClientConnection.open(address, token=api_key, tls=tls, timeout_s=PROBE_SECONDS)
        with closing(connection):
            members = cast(Cluster, connection.call(GetCluster(), monotonic_s() + PROBE_SECONDS)).members
        if any(member.address for member in members):
            return {(member.node_id, member.address) for member in members}
        # A single broker has no peer address, and usually the default node id.
        return {entry[4][:2] for entry in socket.getaddrinfo(*address, type=socket.SOCK_STREAM)}
    except BrokerUnavailable, OSError:
        return None
    except TqError:
        return set()
