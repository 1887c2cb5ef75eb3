"""Cluster membership: the configuration at the log's base, and the changes logged since.

A configuration takes effect when it is appended, and is reverted if its entry is truncated (thesis 4.1). It
is read back from the log on restart. Each entry lists all members, so applying it is idempotent. Consecutive
configurations differ by at most one voter, so their quorums overlap.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgpack

from tq.broker.replication.journal.records import CONTROL
from tq.errors import StoreDamaged

NODES_MAX = 64


class MemberSpec(NamedTuple):
    """One member of a configuration.

    is_joining: an observer that is to be promoted.
    disk: the uuid and generation of its data directory; if empty, the first one seen is trusted.
    """

    address: str
    votes: bool = True
    is_joining: bool = False
    disk: str = ""


class Configuration(NamedTuple):
    """The members of a cluster.

    Sorted node ids. `addresses` and `disks` are in the order of voters + observers.

    joining: the observers to promote once they have caught up.
    """

    voters: tuple[str, ...]
    observers: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    joining: tuple[str, ...] = ()
    disks: tuple[str, ...] = ()

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.voters + self.observers

    def voters_except(self, node: str) -> list[str]:
        return [voter for voter in self.voters if voter != node]

    def nodes_except(self, node: str) -> list[str]:
        return [each for each in self.nodes if each != node]

    def address(self, node: str) -> str:
        """Return a node's address, or an empty string if it is not known."""
        return dict(zip(self.nodes, self.addresses, strict=False)).get(node, "")

    def disk(self, node: str) -> str:
        nodes = self.voters + self.observers
        return self.disks[at] if node in nodes and (at := nodes.index(node)) < len(self.disks) else ""

    def disks_except(self, node: str) -> dict[str, str]:
        """Return node id -> disk id (empty if not logged) for all other nodes."""
        return {each: self.disk(each) for each in self.nodes_except(node)}

    def specs(self) -> dict[str, MemberSpec]:
        return {
            node: MemberSpec(self.address(node), node in self.voters, node in self.joining, self.disk(node))
            for node in self.nodes
        }

    @classmethod
    def from_specs(cls, known: Mapping[str, MemberSpec]) -> Configuration:
        voters = tuple(sorted(node for node, each in known.items() if each.votes))
        observers = tuple(sorted(node for node, each in known.items() if not each.votes))
        nodes = voters + observers
        joining = tuple(node for node in observers if known[node].is_joining)
        disks = tuple(known[node].disk for node in nodes)
        return cls(
            voters,
            observers,
            tuple(known[node].address for node in nodes),
            joining,
            disks if any(disks) else (),
        )

    @classmethod
    def of(cls, voters: Mapping[str, str], observers: Mapping[str, str]) -> Configuration:
        """Build a configuration from maps of node id to address."""
        watching = {node: MemberSpec(address, votes=False) for node, address in observers.items()}
        return cls.from_specs({node: MemberSpec(address) for node, address in voters.items()} | watching)


def pack_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration as a log entry."""
    packed: bytes = msgpack.packb(tuple(configuration))
    return CONTROL + packed


def unpack_configuration(data: bytes) -> Configuration | None:
    """Decode a configuration entry, or return None for another. Raises StoreDamaged if it is unreadable."""
    if data[:1] != CONTROL:
        return None
    try:
        parts = msgpack.unpackb(data[1:], use_list=False, max_array_len=2 * NODES_MAX)
        configuration = Configuration(*parts)
        texts = [text for part in configuration for text in part]
        if not all(isinstance(text, str) for text in texts) or not configuration.voters:
            raise ValueError("not texts")
    except Exception as error:  # noqa: BLE001  malformed input raises many types
        raise StoreDamaged("a membership entry is not readable") from error
    return configuration


class Membership:
    def __init__(self, base: Configuration) -> None:
        """Start from `base`, the configuration as of the log's base."""
        self._base = base
        self._changes: list[tuple[int, Configuration]] = []

    @property
    def current(self) -> Configuration:
        return self._changes[-1][1] if self._changes else self._base

    @property
    def changed_at(self) -> int:
        """The index of the current configuration's entry, or 0 for the base configuration."""
        return self._changes[-1][0] if self._changes else 0

    def as_of(self, index: int) -> Configuration:
        """The configuration after entry `index`, which is not below the base."""
        found = self._base
        for at, configuration in self._changes:
            if at <= index:
                found = configuration
        return found

    def appended(self, index: int, data: bytes) -> bool:
        """Record an appended entry. Return whether it changed the configuration."""
        configuration = unpack_configuration(data)
        if configuration is not None:
            self._changes.append((index, configuration))
        return configuration is not None

    def truncated(self, index: int) -> bool:
        """Drop changes from `index` on. Return whether there were any."""
        before = len(self._changes)
        self._changes = [change for change in self._changes if change[0] < index]
        return len(self._changes) != before

    def rebase(self, index: int, base: Configuration) -> None:
        """Move the base to entry `index`."""
        self._base = base
        self._changes = [change for change in self._changes if change[0] > index]
