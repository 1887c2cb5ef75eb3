"""Decides whose votes and acks count after a disk is replaced (ID1).

A node's identity is its id plus its disk id. With a new disk it has lost its votes and log, so it is not
*recognised* until the log records that disk.

- A *confirmed voter*, one that its own log lists as a voter with its current disk, refuses unrecognised
  peers. Wiped nodes therefore cannot overwrite its data.
- Any other node is new or resyncing, and its partial log may list outdated disks. It accepts entries and
  snapshots from unrecognised leaders (thesis 4.1). Once its log lists any disks, it also votes for any
  up-to-date candidate, since its vote may be needed. The candidate's log decides whether that vote counts.
- A node does not campaign while its own log lists another disk for it.
- A confirmed voter may have been down while a peer was rebuilt and elected. A recognised voter then sends it
  a `Voucher` for the leader's committed disk id, and it follows that leader. With no leader, vouchers cover
  all nodes, because the rebuilt one may be the only electable node. A merely wiped node gets no voucher, as
  its disk id was never committed.
"""

from typing import NamedTuple

from tq.broker.replication.raft.membership import Configuration, Membership


class PeerIdentity(NamedTuple):
    """The disk id that a peer presented in its handshake, and whether it is the first one seen for it."""

    disk: str = ""
    is_familiar: bool = True


KNOWN_PEER = PeerIdentity()
"""The identity assumed for every peer where disks are not checked."""


def recognises(configuration: Configuration, peer: str, shown: PeerIdentity) -> bool:
    """Whether the peer has the disk that the log records or, failing that, the first one seen."""
    known = configuration.disk(peer)
    return shown.disk == known if known else shown.is_familiar


class VoterIdentities:
    """Decides which peers count as voters, from their disk ids and what other voters attest about those."""

    def __init__(self, membership: Membership, node_id: str, disk: str) -> None:
        """Prepare to check disks. node_id, disk: this node's own."""
        self._membership = membership
        self._node_id = node_id
        self._disk = disk
        self._may_lead_in: Configuration | None = None
        """The configuration for which `may_lead` was last true. Every step asks."""
        self._shown: dict[str, PeerIdentity] = {}
        self._vouched: set[tuple[str, str]] = set()

    def connected(self, peer: str, shown: PeerIdentity) -> None:
        self._shown[peer] = shown

    def recognises(self, peer: str) -> bool:
        return recognises(self._membership.current, peer, self._shown.get(peer, KNOWN_PEER))

    def vouchers(self, leader: str, commit_index: int) -> dict[str, str]:
        """Return the committed disk id of the leader, or of all nodes if `leader` is empty."""
        settled = self._membership.as_of(commit_index)
        # Observers are included, since one may have been promoted and elected.
        nodes = (leader,) if leader else settled.nodes
        return {node: disk for node in nodes if (disk := settled.disk(node))}

    def vouched(self, leader: str, disk: str) -> None:
        """Record that a recognised voter has attested this disk id for the node `leader`."""
        # Keep them all: a later voucher may name an older disk, which is harmless.
        self._vouched.add((leader, disk))

    def is_vouched_for(self, peer: str, disk: str) -> bool:
        return (peer, disk) in self._vouched

    def lets_in(self, peer: str, disk: str) -> bool:
        """Whether this node, as a follower, accepts a connection from an unrecognised disk."""
        return self.is_vouched_for(peer, disk) or not self._is_confirmed_voter()

    def may_elect(self, peer: str) -> bool:
        """Whether this node, with no leader, may vote for a peer that its log does not list as a voter."""
        is_vouched_for = self.is_vouched_for(peer, self._shown.get(peer, KNOWN_PEER).disk)
        learns = bool(self._membership.current.disks) and not self._is_confirmed_voter()
        return self.recognises(peer) or is_vouched_for or learns

    def may_lead(self) -> bool:
        """Whether the log says that this node votes, and does not name another disk for it."""
        configuration = self._membership.current
        if configuration is self._may_lead_in:
            return True
        if self._node_id not in configuration.voters or (self._is_named() and not self._is_confirmed_voter()):
            return False
        self._may_lead_in = configuration
        return True

    def _is_named(self) -> bool:
        """Whether the log records any disk for this node."""
        return bool(self._membership.current.disk(self._node_id))

    def _is_confirmed_voter(self) -> bool:
        """Whether the log lists this node as a voter with its current disk."""
        configuration = self._membership.current
        return self._node_id in configuration.voters and configuration.disk(self._node_id) == self._disk
