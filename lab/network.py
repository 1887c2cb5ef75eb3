"""Node addresses and the interface of a test network."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from lab.ports import ReservedPort

Direction: TypeAlias = tuple[str, str]
"""(from, to): one direction between two nodes, or between a node and CLIENTS."""

CLIENTS = "clients"
"""Stands for all clients and workers in a Direction."""


class NodeAddress(NamedTuple):
    """A node's listening and advertised addresses.

    `command` prefixes the broker's command line. A port of None disables that API.
    """

    host: str
    advertised_host: str
    tcp_port: int
    raft_port: int
    command: tuple[str, ...] = ()
    rest_port: int | None = None
    grpc_port: int | None = None

    @property
    def client_address(self) -> str:
        return f"{self.advertised_host}:{self.tcp_port}"


class AddressPlan(Protocol):
    def address_of(self, node: str) -> NodeAddress: ...


class Network(AddressPlan, Protocol):
    """Carries all traffic to and between nodes, and injects faults into it."""

    def cut(self, ways: Collection[Direction], *, resets: bool) -> None:
        """Block exactly these directions.

        With `resets`, connections are reset and refused. Otherwise they stay open, and held data arrives
        after `heal`.
        """
        ...

    def slow(self, ways: Collection[Direction], seconds: float) -> None:
        """Delay traffic in exactly these directions."""
        ...

    def heal(self) -> None:
        """Remove all faults."""
        ...

    def close(self) -> None: ...


class Direct:
    """Plain loopback addresses without fault injection, for benchmarks and traces."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self._ports: list[ReservedPort] = []
        self._seats = {
            node: NodeAddress(host, host, self._reserve(host), self._reserve(host))
            for node, host in ((node, f"127.0.3.{number}") for number, node in enumerate(nodes, start=1))
        }

    def address_of(self, node: str) -> NodeAddress:
        return self._seats[node]

    def close(self) -> None:
        """Release the ports."""
        for port in self._ports:
            port.close()

    def _reserve(self, host: str) -> int:
        self._ports.append(ReservedPort(host))
        return self._ports[-1].number
