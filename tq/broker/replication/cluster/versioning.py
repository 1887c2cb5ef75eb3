"""Decides when to raise the cluster version, and compares state digests with the other members."""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Mapping
from typing import Protocol

from tq.broker.replication.cluster.raft_log import RaftLog
from tq.broker.replication.raft.messages import StateDigest
from tq.broker.replication.transport.peers import PeerTransport
from tq.telemetry.logs import get_logger
from tq.version import FLOOR_VERSION

POLL_SECONDS = 0.25
DIGEST_POLLS = 8
"""After how many polls a node sends its peers the next digest of its state."""

_log = get_logger("raft")


class VersionedState(Protocol):
    """The replicated state machine; `engine.versioning.VersionManager` describes the members."""

    supported: int
    allowed: int

    @property
    def current(self) -> int: ...

    def raise_to(self, version: int) -> None: ...

    def digests(self) -> Mapping[int, bytes]: ...


class VersionCoordinator:
    def __init__(
        self, state: VersionedState, log: RaftLog, transport: PeerTransport, loop: AbstractEventLoop
    ) -> None:
        self._state = state
        self._log = log
        self._transport = transport
        self._loop = loop
        self._timer: TimerHandle | None = None
        self._polls = 0
        self._disks: dict[str, str] = {}
        self._version = 0
        self._unchecked: dict[str, StateDigest] = {}
        self.diverged: dict[str, str] = {}
        """Peer -> the mismatch. Digests sample the state, so a later match does not clear it."""

    def start(self) -> None:
        self._version = self._state.current
        self._poll()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def on_connected(self, peer: str, disk: str) -> None:
        """Clear a mismatch once the peer returns with a new data directory."""
        if self._disks.get(peer) != disk:
            self._disks[peer] = disk
            self._unchecked.pop(peer, None)
            self.diverged.pop(peer, None)

    def on_digest(self, peer: str, report: StateDigest) -> None:
        """Keep the report for the next polls: this node may not have reached its index yet."""
        self._unchecked[peer] = report

    def _poll(self) -> None:
        self._timer = self._loop.call_later(POLL_SECONDS, self._poll)
        peers = self._log.configuration.nodes_except(self._transport.node_id)
        if self._state.current != self._version:
            self._version = self._state.current
            text = f"the cluster version is now {self._version}"
            _log.info("cluster_version_raised", text, version=self._version, allowed=self._state.allowed)
            self._transport.recheck()
        if self._log.is_leader and self._version < FLOOR_VERSION:
            self._state.raise_to(FLOOR_VERSION)  # again, in case the first proposal has failed
        elif self._log.is_leader and self._state.allowed > self._version:
            self._raise_if_agreed(peers)
        self._compare_digests(peers)
        self._polls += 1
        if self._polls % DIGEST_POLLS == 0:
            self._send_digest(peers)

    def _raise_if_agreed(self, peers: list[str]) -> None:
        # What an absent member last advertised does not count: it may be rolling back.
        if all(self._transport.is_connected(peer) and self._log.is_responsive(peer) for peer in peers):
            allowed = [self._transport.peer_versions[peer].allowed for peer in peers]
            self._state.raise_to(min([self._state.allowed, *allowed]))

    def _send_digest(self, peers: list[str]) -> None:
        if digests := self._state.digests():
            index = max(digests)
            for peer in peers:
                self._transport.send(peer, StateDigest(0, index, digests[index]))

    def _compare_digests(self, peers: list[str]) -> None:
        self.diverged = {peer: text for peer, text in self.diverged.items() if peer in peers}
        digests = self._state.digests()
        for peer in peers:
            report = self._unchecked.get(peer)
            if report is None or report.log_index not in digests:
                continue
            del self._unchecked[peer]
            if report.digest != digests[report.log_index] and peer not in self.diverged:
                self.diverged[peer] = (
                    f"this node's state differs from {peer}'s at log index {report.log_index};"
                    " see 'Diverged state' in docs/operations/cluster.md"
                )
                _log.error("state_diverged", self.diverged[peer], peer=peer, index=report.log_index)
