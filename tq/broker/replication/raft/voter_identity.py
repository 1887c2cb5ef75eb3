"""Which peers are believed to be who they say they are, and which nodes have a say in that (ID1).

A peer is its name and its disk: with another disk it has forgotten what it promised, so its votes and answers must not
count under the old name. That holds until the log says that the new disk is the peer's own.

Following is another matter. Who leads was elected by nodes that believed it, and it is they who answer for that; a
follower takes entries even of a leader that its configuration does not name (thesis 4.1), for that configuration may be
older than its leader. So a node that learns the log anew takes entries and snapshots of peers it does not believe: what
it has read so far tells of disks that may be long gone. A node that the log itself calls a voter, with the disk it
has, holds what others rely on. It lets nobody in whom it does not believe, so that nodes that forgot everything cannot
put their nothing in the place of its data.

A node that its log does not call a voter with the disk it has learns anew, or is new. By what it has read so far the
one that holds everything may be nobody it believes, and its vote may be the one that is missing: it votes for whoever
holds as much, and whether that vote counts is for the candidate's own log to say. So the candidate has to know its own
name to be its own: it does not stand while its log names another disk for it. Where the log names no disks yet this
says nothing.

A voter may have been away while a peer was rebuilt, took the log in anew and was elected. It hears of that from a
voter it believes: a voucher names the leader and the disk that is the leader's own by a configuration that is
committed. Then the leader is let in and followed, and counts once the log has told the rest. Where nobody leads it hears
so of all nodes, for the rebuilt one may be the only one that can be elected, and lack this very vote. Nodes that
forgot everything find nobody to vouch for them: who is believed remembers what was committed.
"""

from __future__ import annotations

from typing import NamedTuple

from tq.broker.replication.raft.membership import Configuration, Membership


class PeerIdentity(NamedTuple):
    """What a peer proved when its stream began.

    disk: uuid and generation of its data directory. is_familiar: this node never saw it with another one.
    """

    disk: str = ""
    is_familiar: bool = True


KNOWN_PEER = PeerIdentity()
"""Of peers whose disks nobody asks for."""


def believes(configuration: Configuration, peer: str, shown: PeerIdentity) -> bool:
    """Whether this is the disk that counts as the peer's: by the log, or, where that says nothing, as seen first."""
    known = configuration.disk(peer)
    return shown.disk == known if known else shown.is_familiar


class VoterIdentities:
    """What each peer proved, and for whom was vouched."""

    def __init__(self, membership: Membership, node_id: str, disk: str) -> None:
        """node_id, disk: this node's own."""
        self._membership = membership
        self._node_id = node_id
        self._disk = disk
        self._shown: dict[str, PeerIdentity] = {}
        self._vouched: set[tuple[str, str]] = set()

    def connected(self, peer: str, shown: PeerIdentity) -> None:
        self._shown[peer] = shown

    def believes(self, peer: str) -> bool:
        return believes(self._membership.current, peer, self._shown.get(peer, KNOWN_PEER))

    def vouchers(self, leader: str, commit_index: int) -> dict[str, str]:
        """Node -> the disk that is its own for certain: of the leader, or, where there is none (empty), of all nodes."""
        settled = self._membership.as_of(commit_index)
        # One that observes by it may vote by now, and lead.
        nodes = (leader,) if leader else settled.nodes
        return {node: disk for node in nodes if (disk := settled.disk(node))}

    def vouched(self, leader: str, disk: str) -> None:
        """A peer that is believed says so."""
        # Another one may know an older disk of it, and say so later: that one is gone, and does no harm.
        self._vouched.add((leader, disk))

    def is_vouched_for(self, peer: str, disk: str) -> bool:
        return (peer, disk) in self._vouched

    def lets_in(self, peer: str, disk: str) -> bool:
        """Whether this node, while it follows, lets in a peer that it does not believe."""
        return self.is_vouched_for(peer, disk) or not self._judges()

    def may_elect(self, peer: str) -> bool:
        """Whether this node, while it hears no leader, votes for a peer that its log does not call a voter."""
        is_vouched_for = self.is_vouched_for(peer, self._shown.get(peer, KNOWN_PEER).disk)
        learns = bool(self._membership.current.disks) and not self._judges()
        return self.believes(peer) or is_vouched_for or learns

    def may_lead(self) -> bool:
        """Whether the log says that this node votes, and does not name another disk for it."""
        return self._node_id in self._membership.current.voters and (not self._is_named() or self._judges())

    def _is_named(self) -> bool:
        """Whether the log names a disk for this node, be it this one or the one before."""
        return bool(self._membership.current.disk(self._node_id))

    def _judges(self) -> bool:
        """Whether the log says that this node votes, with the disk it has: then only believed peers are let in."""
        configuration = self._membership.current
        return self._node_id in configuration.voters and configuration.disk(self._node_id) == self._disk
