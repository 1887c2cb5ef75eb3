"""A test network with one namespace per node and the harness as router. Needs root.

Routing rules drop packets at the receiver, which exercises TCP's timeouts and retransmissions. Everything
lives in namespaces owned by this process (`enter`) and disappears when it exits.
"""

import os
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from lab.network import CLIENTS, Direction, NodeAddress
from lab.shell import run, try_to

INSIDE = "CHAOS_INSIDE"
"""Environment variable: this process is in namespaces of its own already."""
REST_PORT, GRPC_PORT = 8080, 9090
TCP_PORT, RAFT_PORT = 6379, 7379
CUT, LOCAL = "100", "200"
"""Priorities of routing rules: those that cut come before the one that delivers."""
NOBODY = "02:00:00:00:00:99"
"""A hardware address that no link has."""
BALANCED_SOURCE = "10.77.0.1"
"""The clients' address in their connections to a balanced one."""
SEGMENT_BITS = 12_000
QUEUE_BYTES = 200_000


def possible() -> bool:
    return os.geteuid() == 0 and try_to("unshare", "--net", "--mount", "--pid", "--fork", "ip", "link")


def enter(module: str, arguments: Sequence[str]) -> None:
    """Re-execute `module` as the first process of new network, mount and PID namespaces."""
    os.execvp("env", command(module, arguments))


def command(module: str, arguments: Sequence[str]) -> list[str]:
    """Return the command that runs `module` in new namespaces, which end when the command does."""
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    return ["env", f"{INSIDE}=1", *unshare, sys.executable, "-m", module, *arguments]


def is_inside() -> bool:
    return INSIDE in os.environ


class Namespaces:
    """Implements `network.Network`."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self._numbers = {node: number for number, node in enumerate(nodes, start=1)}
        run("ip", "link", "set", "lo", "up")
        Path("/run/netns").mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "none", "/run/netns")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        _deliver_after_cuts(())
        for node in nodes:
            self._add(node)

    def address_of(self, node: str) -> NodeAddress:
        address = self._address(node)
        return NodeAddress(
            address, address, TCP_PORT, RAFT_PORT, ("ip", "netns", "exec", node), REST_PORT, GRPC_PORT
        )

    def balance(self, address: str) -> None:
        """Route each new connection of the clients to `address` to a random node, even a dead or lost one.

        A Kubernetes Service does the same until it drops the pod. Every node owns the address, and the
        kernel picks the next hop by a hash that includes the source port.
        """
        hops = []
        for node in self._numbers:
            run(*_in(node), "ip", "address", "add", f"{address}/32", "dev", "lo")
            hops += ["nexthop", "via", self._address(node)]
        Path("/proc/sys/net/ipv4/fib_multipath_hash_policy").write_text("1")
        run("ip", "address", "add", f"{BALANCED_SOURCE}/32", "dev", "lo")
        run("ip", "route", "add", address, "src", BALANCED_SOURCE, *hops)

    def cut(self, ways: Collection[Direction], *, resets: bool) -> None:
        self.heal()
        for sender, receiver in ways:
            verdict = "unreachable" if resets else "blackhole"
            run(*_in(receiver), "ip", "rule", "add", "pref", CUT, *self._from(sender, receiver), verdict)
            if resets:
                # Reset both ends. Not every kernel supports this.
                try_to(*_in(receiver), "ss", "-K", "dst", self._seen_by(sender, receiver))

    @contextmanager
    def vanished(self, nodes: Collection[str]) -> Iterator[None]:
        """Drop every packet from and to these hosts. No reset and no ICMP error tells anyone."""
        ends = [(CLIENTS, self._address(node), self._link(node)) for node in nodes]
        ends += [(node, self._router(node), "eth0") for node in nodes]
        for place, neighbour, link in ends:
            run(*_in(place), "ip", "neighbour", "replace", neighbour, "dev", link, "lladdr", NOBODY)
        try:
            yield
        finally:
            for place, neighbour, link in ends:
                run(*_in(place), "ip", "neighbour", "del", neighbour, "dev", link)

    def slow(self, ways: Collection[Direction], seconds: float) -> None:
        """Use a token bucket of one segment per `seconds`, shared by all traffic to the node."""
        self.heal()
        rate = f"{int(SEGMENT_BITS / seconds)}bit"
        bucket = ["tbf", "rate", rate, "burst", "3000", "limit", str(QUEUE_BYTES)]
        for receiver in {receiver for _, receiver in ways if receiver != CLIENTS}:
            run("tc", "qdisc", "add", "dev", self._link(receiver), "root", *bucket)

    def heal(self) -> None:
        for place in (CLIENTS, *self._numbers):
            while try_to(*_in(place), "ip", "rule", "del", "pref", CUT):
                pass
        for node in self._numbers:
            try_to("tc", "qdisc", "del", "dev", self._link(node), "root")

    def close(self) -> None:
        self.heal()

    def _add(self, node: str) -> None:
        link, number = self._link(node), self._numbers[node]
        run("ip", "netns", "add", node)
        run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", node)
        run("ip", "address", "add", f"10.77.{number}.1/24", "dev", link)
        run("ip", "link", "set", link, "up")
        inside = _in(node)
        run(*inside, "ip", "address", "add", f"{self._address(node)}/24", "dev", "eth0")
        run(*inside, "ip", "link", "set", "lo", "up")
        run(*inside, "ip", "link", "set", "eth0", "up")
        run(*inside, "ip", "route", "add", "default", "via", f"10.77.{number}.1")
        _deliver_after_cuts(inside)

    def _from(self, sender: str, receiver: str) -> list[str]:
        """What the receiver's rule matches."""
        if receiver == CLIENTS:
            return ["iif", self._link(sender), "to", self._router(sender)]
        return ["iif", "eth0", "from", self._seen_by(sender, receiver)]

    def _seen_by(self, sender: str, receiver: str) -> str:
        return self._router(receiver) if sender == CLIENTS else self._address(sender)

    def _address(self, node: str) -> str:
        return f"10.77.{self._numbers[node]}.2"

    def _router(self, node: str) -> str:
        """The harness's address on the node's link: clients dial from there."""
        return f"10.77.{self._numbers[node]}.1"

    def _link(self, node: str) -> str:
        return f"veth{self._numbers[node]}"


def _in(place: str) -> tuple[str, ...]:
    return () if place == CLIENTS else ("ip", "netns", "exec", place)


def _deliver_after_cuts(inside: Sequence[str]) -> None:
    """The rule that delivers to this host comes first by default, before any that could cut."""
    run(*inside, "ip", "rule", "add", "pref", LOCAL, "lookup", "local")
    run(*inside, "ip", "rule", "del", "pref", "0")
