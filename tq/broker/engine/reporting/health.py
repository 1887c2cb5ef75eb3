"""Handles health checks, and cluster requests sent to a standalone broker."""

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import NamedTuple, Protocol

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.versioning import VersionManager
from tq.broker.machine.state import MachineState
from tq.broker.replication.log import ReplicatedLog
from tq.errors import Unsupported
from tq.messages import (
    AddNode,
    Cluster,
    Done,
    GetCluster,
    GetHealth,
    Health,
    Member,
    Ping,
    RemoveNode,
    TransferLeadership,
)
from tq.version import FLOOR_VERSION, VERSION


class ClusterStatus(Protocol):
    """What the replication layer contributes to a health report."""

    @property
    def leader(self) -> str:
        """The leader's node id, or empty if none is known."""

    @property
    def no_leader_reasons(self) -> tuple[str, ...]: ...

    @property
    def problems(self) -> tuple[str, ...]:
        """Problems that do not stop writes, such as clock skew or diverged state."""

    @property
    def missing_nodes(self) -> tuple[str, ...]:
        """A description of each member that this node does not hear from, or whose disk is bad."""

    @property
    def is_catching_up(self) -> bool:
        """Whether this node has yet to reach the end of the leader's log since it started."""

    @property
    def peer_versions(self) -> Mapping[str, tuple[int, int] | None]:
        """Each other member's (supported, allowed) cluster versions, or None if it is unreachable."""


class Standalone(NamedTuple):
    """The ClusterStatus of a single node, which is its own leader."""

    leader: str
    no_leader_reasons: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    missing_nodes: tuple[str, ...] = ()
    is_catching_up: bool = False
    peer_versions: Mapping[str, tuple[int, int] | None] = MappingProxyType({})


class HealthReporter(Component):
    def __init__(
        self,
        node_id: str,
        log: ReplicatedLog,
        state: MachineState,
        cluster: ClusterStatus,
        health: Callable[[], Health],
        versions: VersionManager,
    ) -> None:
        """Create the reporter. `health` returns the engine's own health, without the cluster's part."""
        self._node_id = node_id
        self._log = log
        self._versions = versions
        self._state = state
        self._cluster = cluster
        self._health = health

    def handlers(self) -> HandlerTable:
        return {
            Ping: lambda peer, request, on_reply: on_reply(Done()),
            GetHealth: self.health,
            GetCluster: self.cluster,
            AddNode: self.change_cluster,
            RemoveNode: self.change_cluster,
            TransferLeadership: self.change_cluster,
        }

    def health(self, peer: Peer, request: GetHealth, on_reply: ReplyCallback) -> None:
        health, leader = self._health(), self._cluster.leader
        health = health._replace(
            problems=(*health.problems, *self._cluster.problems, *self._versions.problems())
        )
        if not leader:
            waits = "no leader: writes are unavailable until one is elected"
            health = health.degraded(waits, *self._cluster.no_leader_reasons)
            health = health._replace(takes_tasks=False, is_ready=False)
        elif self._cluster.is_catching_up or self._state.version < FLOOR_VERSION:
            health = health.degraded("this node is catching up with the leader")._replace(is_ready=False)
        if missing := self._cluster.missing_nodes:
            health = health.degraded(*missing)._replace(is_only_missing_nodes=health.passes)
        on_reply(health._replace(leader=leader))

    def cluster(self, peer: Peer, request: GetCluster, on_reply: ReplyCallback) -> None:
        last = self._log.last_index
        member = Member(
            self._node_id,
            "",
            "standalone",
            0,
            last,
            self._state.index,
            is_self=True,
            last_index=last,
            version=VERSION,
            cluster_version=self._state.version,
            max_cluster_version=self._versions.allowed,
        )
        on_reply(Cluster((member,), self._node_id))

    def change_cluster(
        self, peer: Peer, request: AddNode | RemoveNode | TransferLeadership, on_reply: ReplyCallback
    ) -> None:
        on_reply(Unsupported("this broker is not part of a cluster: raft.enabled is off"))
