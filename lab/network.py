"""Node addresses and the interface of a test network."""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol

from lab.ports import IS_LINUX, LOOPBACK, ReservedPort

type Direction = tuple[str, str]
"""(from, to): one direction between two nodes, or between a node and CLIENTS."""

CLIENTS = "clients"
"""Stands for all clients and workers in a Direction."""


class NodeAddress(NamedTuple):
    """A node's listening and advertised addresses.

    `command` prefixes the broker's command line. A port of None disables that API. Peers dial
    `raft_proxy_port` instead of `raft_port` if it is set.
    """

    host: str
    advertised_host: str
    tcp_port: int
    raft_port: int
    command: tuple[str, ...] = ()
    rest_port: int | None = None
    grpc_port: int | None = None
    raft_proxy_port: int | None = None

    @property
    def client_address(self) -> str:
        return f"{self.advertised_host}:{self.tcp_port}"

    @property
    def raft_address(self) -> str:
        return f"{self.advertised_host}:{self.raft_proxy_port or self.raft_port}"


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
    """Plain loopback addresses without fault injection.

    REST and gRPC, if asked for, get a free port at each start. `raft_proxy` maps a node's Raft port and
    host to the port that its peers dial.
    """

    def __init__(
        self,
        nodes: Sequence[str],
        *,
        rest: bool = False,
        grpc: bool = False,
        raft_proxy: Callable[[int, str], int] | None = None,
    ) -> None:
        self._ports: list[ReservedPort] = []
        self._addresses: dict[str, NodeAddress] = {}
        for number, node in enumerate(nodes, start=1):
            host = f"127.0.3.{number}" if IS_LINUX else LOOPBACK
            raft_port = self._reserve(host)
            self._addresses[node] = NodeAddress(
                host,
                host,
                self._reserve(host),
                raft_port,
                rest_port=0 if rest else None,
                grpc_port=0 if grpc else None,
                raft_proxy_port=raft_proxy(raft_port, host) if raft_proxy else None,
            )

    def address_of(self, node: str) -> NodeAddress:
        return self._addresses[node]

    def move(self, node: str) -> None:
        """Give the node another Raft port. The old one stays reserved, so nothing answers there."""
        old = self._addresses[node]
        self._addresses[node] = old._replace(raft_port=self._reserve(old.host))

    def close(self) -> None:
        """Release the ports."""
        for port in self._ports:
            port.close()

    def _reserve(self, host: str) -> int:
        self._ports.append(ReservedPort(host))
        return self._ports[-1].number
