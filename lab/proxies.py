"""Private HAProxy and nginx servers that run the files in deploy/proxies, and a cluster behind them."""

import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lab.cluster import Brokers
from lab.network import NodeAddress
from lab.ports import LOOPBACK, ReservedPort
from lab.processes import program
from lab.servers import Server

SNIPPETS = Path(__file__).parents[1] / "deploy" / "proxies"
NAMES = ("n1", "n2", "n3")
WITHOUT_LEADER_CHECK = {"GET /leaderz": "GET /livez"}
"""Edits that turn the HAProxy file into a plain round-robin balancer."""


def edited(name: str, edits: Mapping[str, str]) -> str:
    """Return a shipped file with these replacements. Raises ValueError if one does not apply."""
    text = (SNIPPETS / name).read_text()
    for old, new in edits.items():
        if old not in text:
            raise ValueError(f"{name} does not contain {old!r}")
        text = text.replace(old, new)
    return text


class _Proxy(Server):
    @property
    def address(self) -> str:
        return f"{LOOPBACK}:{self.port}"

    def _is_ready(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((LOOPBACK, self.port)) == 0


class HaProxy(_Proxy):
    """`nodes`: the TCP address and REST port of three brokers. `edits`: more replacements in the file."""

    name = "haproxy"

    def __init__(self, nodes: Sequence[tuple[str, int]], edits: Mapping[str, str] | None = None) -> None:
        self._edits = {
            f"host{number}:6379 port 8080": f"{address} port {rest_port}"
            for number, (address, rest_port) in enumerate(nodes, start=1)
        } | dict(edits or {})
        super().__init__()

    @property
    def url(self) -> str:
        return f"tq://{self.address}"

    def _command(self) -> Sequence[str]:
        path = self.directory / "haproxy.cfg"
        text = edited("haproxy.cfg", {**self._edits, "bind :6379": f"bind {self.address}"})
        # By default HAProxy sizes its tables for the open file limit, which may be a billion.
        path.write_text(f"global\n    maxconn 500\n{text}")
        return ("/usr/sbin/haproxy", "-db", "-f", str(path))


class Nginx(_Proxy):
    """`upstream`: one broker's REST address. `edits`: more replacements in the file."""

    name = "nginx"

    def __init__(self, upstream: str, edits: Mapping[str, str] | None = None) -> None:
        self._edits = {f"host{number}:8080": upstream for number in (1, 2, 3)} | dict(edits or {})
        super().__init__()

    @property
    def url(self) -> str:
        return f"http://{self.address}/tq"

    def _command(self) -> Sequence[str]:
        site = edited("nginx.conf", {**self._edits, "listen 80;": f"listen {self.address};"})
        buffers = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{each}_temp_path {each};\n" for each in buffers)
        (self.directory / "nginx.conf").write_text(
            "daemon off;\nmaster_process off;\npid nginx.pid;\nevents {}\n"
            f"http {{\naccess_log off;\n{paths}{site}}}\n"
        )
        return ("/usr/sbin/nginx", "-p", str(self.directory), "-c", "nginx.conf", "-e", "stderr")


@contextmanager
def black_hole(host: str, port: int) -> Iterator[None]:
    """Drop connection attempts to a loopback address, as Linux does once a listener's backlog is full."""
    with socket.create_server((host, port), backlog=0), socket.create_connection((host, port)):
        yield


class HiddenNetwork:
    """Nodes serve clients on one loopback host, and advertise another where their TCP port drops packets."""

    def __init__(self, stack: ExitStack) -> None:
        self._addresses: dict[str, NodeAddress] = {}
        self.hosts = {name: f"127.0.5.{number}" for number, name in enumerate(NAMES, start=1)}
        for number, (name, host) in enumerate(self.hosts.items(), start=1):
            advertised = f"127.0.6.{number}"
            tcp, raft, rest, grpc = (stack.enter_context(ReservedPort(host)).number for _ in range(4))
            stack.enter_context(black_hole(advertised, tcp))
            self._addresses[name] = NodeAddress(advertised, advertised, tcp, raft, (), rest, grpc)

    def address_of(self, node: str) -> NodeAddress:
        return self._addresses[node]

    def tcp(self, node: str) -> str:
        """The address at which the node really accepts clients."""
        return f"{self.hosts[node]}:{self._addresses[node].tcp_port}"

    def haproxy(self, edits: Mapping[str, str] | None = None) -> HaProxy:
        return HaProxy([(self.tcp(name), self._addresses[name].rest_port or 0) for name in NAMES], edits)


@contextmanager
def hidden_cluster(directory: Path, election_ms: int) -> Iterator[tuple[Brokers, HiddenNetwork]]:
    """Run three nodes whose redirects lead nowhere."""
    with ExitStack() as stack:
        network = HiddenNetwork(stack)
        brokers = Brokers(
            directory,
            network,
            NAMES,
            command=lambda name: [program("tq-broker"), "--host", network.hosts[name]],
            election_ms=election_ms,
        )
        stack.callback(brokers.close)
        brokers.form()
        yield brokers, network
