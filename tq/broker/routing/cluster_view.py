"""The interface through which routing uses the replication layer."""

import asyncio
from typing import Protocol

from tq.errors import NotLeader
from tq.messages import Cluster


class ClusterView(Protocol):
    """What routing knows of the cluster. `ClusterMember` implements it."""

    @property
    def node_id(self) -> str: ...

    @property
    def is_leader(self) -> bool:
        """Whether this node accepts writes and has applied everything acknowledged."""
        ...

    @property
    def leader(self) -> str:
        """The leader's node id, or empty if unknown."""
        ...

    @property
    def peers(self) -> list[str]:
        """The other nodes."""
        ...

    def is_silent(self, former_leader: str) -> bool:
        """Whether the node's heartbeats had stopped before it was replaced, unlike in a transfer."""
        ...

    def not_leader(self) -> NotLeader:
        """Return an error that redirects clients to the leader's address."""
        ...

    async def read_index(self) -> int:
        """Wait until every write acknowledged before the call is applied here.

        Raises NotLeader or BrokerUnavailable.
        """
        ...

    async def open_tunnel(self, node: str, protocol: asyncio.Protocol) -> None:
        """Attach the protocol to an authenticated connection to a peer. Raises BrokerUnavailable."""
        ...

    def view(self) -> Cluster:
        """Return the locally known membership."""
        ...

    async def add_node(self, node: str, address: str, *, votes: bool) -> None:
        """Add a node. Membership changes raise BadRequest, NotLeader, BrokerUnavailable or OutcomeUnknown."""
        ...

    async def remove_node(self, node: str) -> None: ...

    async def transfer(self, target: str = "") -> None: ...
