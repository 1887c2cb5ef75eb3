"""What the events need from a cluster of either broker."""

import socket
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar, Literal

from lab.network_namespaces import Namespaces
from lab.shell import run

DIAL_SECONDS_MAX = 0.5


class Cluster(ABC):
    """Three nodes, each in its own network namespace. A method that waits raises ProcessFailed in the end."""

    nodes: ClassVar[tuple[str, ...]]
    port: ClassVar[int]

    def __init__(self, directory: Path, network: Namespaces) -> None:
        self.directory = directory
        self.network = network

    def address(self, node: str) -> tuple[str, int]:
        return self.network.address_of(node).host, self.port

    def url(self, first: str) -> str:
        """Return the URL that lists every node, beginning with this one."""
        index = self.nodes.index(first)
        addresses = map(self.address, self.nodes[index:] + self.nodes[:index])
        return self._join([f"{host}:{port}" for host, port in addresses])

    def others(self, node: str) -> list[str]:
        return [each for each in self.nodes if each != node]

    def dial(self, node: str) -> Literal["open", "refused", "silent"]:
        """Return what a client finds at the node's port."""
        try:
            socket.create_connection(self.address(node), DIAL_SECONDS_MAX).close()
        except ConnectionError:
            return "refused"
        except TimeoutError:
            return "silent"
        return "open"

    def count_connections(self, node: str) -> int:
        host, port = self.address(node)
        return len(run("ss", "-Htn", "state", "established", "dst", f"{host}:{port}").splitlines())

    @abstractmethod
    def form(self) -> None:
        """Start the nodes for the first time."""

    @abstractmethod
    def leader(self) -> str:
        """Return the running node that leads the queue, once there is one."""

    @abstractmethod
    def kill(self, node: str) -> None:
        """Send SIGKILL."""

    @abstractmethod
    def stop(self, node: str) -> None:
        """Shut the node down as its manual says for a rolling restart."""

    @abstractmethod
    def rejoin(self, node: str) -> None:
        """Start a node again, and wait until every replica has caught up."""

    @abstractmethod
    def wait_until_missed(self, node: str) -> None:
        """Wait until the cluster has noticed that a node is gone."""

    @abstractmethod
    def measure_fleet(self) -> dict[str, float]:
        """Return the figures of a fleet of bare clients, among them `tasks_per_s`."""

    @abstractmethod
    def close(self) -> None:
        """Kill the nodes and delete their data. Their logs stay."""

    @abstractmethod
    def _join(self, addresses: Sequence[str]) -> str:
        """Return the URL of these `host:port` addresses."""
